"""The data format of a snapshot: its nodes, their encoding as pages, and the comparison of two. Start with `nodes`."""
