"""The directory that a wrapped command gets on PYTHONPATH. Any module here would shadow one of the user's."""
