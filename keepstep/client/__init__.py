"""Read and control a running or finished job."""
