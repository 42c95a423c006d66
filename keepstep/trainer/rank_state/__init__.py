"""Record the state that only one rank has, and back it up on another node."""
