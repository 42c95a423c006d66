"""The kinds of objects. Each kind describes an object as a node, and builds an object from such a node."""
