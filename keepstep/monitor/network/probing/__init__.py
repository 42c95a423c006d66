"""The prober, which runs on every host."""
