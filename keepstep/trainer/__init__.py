"""Code that runs in the training process. It depends only on torch and the standard library."""
