"""Tests of the CUDA and NCCL path; see README.md in this directory."""
