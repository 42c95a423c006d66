"""Large containers and buffers, which are serialized once and then guarded against writes. Start with `pools`."""
