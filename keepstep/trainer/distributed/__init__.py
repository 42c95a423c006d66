"""Process groups that survive the loss of a peer, and their gloo backend."""
