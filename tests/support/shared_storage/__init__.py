"""A model of shared storage: FUSE clients of one directory, each with its own caches. Start at `server.py`.

Each switch in `behavior.py` models one published property of a real file system. A test on the model shows how Keepstep
responds to that property, not that the real system behaves so.
"""
