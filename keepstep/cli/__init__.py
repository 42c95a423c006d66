"""The command-line interface. Nothing in this package imports torch."""
