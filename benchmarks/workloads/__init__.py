"""Scripts and models that the benchmarks run in subprocesses."""
