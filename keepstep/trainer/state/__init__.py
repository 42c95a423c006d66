"""Register, describe, serialize and restore the objects passed to `Run.protect`."""
