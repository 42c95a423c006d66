"""Jobs with the libraries and optimizers of large runs. They use the harness of tests/transparent."""
