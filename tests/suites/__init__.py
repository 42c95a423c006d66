"""Runs other projects' installed test suites inside transparent jobs, and compares with torchrun. See README.md."""
