"""Builds an engine of the stand-in for vLLM before it needs its rank, and then trains."""

import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "site-packages"))

import small
import vllm

print("before the engine", flush=True)
engine = vllm.LLM()
small.main([])
