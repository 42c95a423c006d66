"""Transparent mode's protection of things outside the process, such as a tracker's run or a server's client.

Start with `api`, which is public. `binding` applies one resource to its library, and `service` joins all of them.
No module here imports torch.
"""
