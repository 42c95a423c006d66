"""Redirects the file operations that native code makes through the C library. Start at README.md.

Tests: `tests/unit/transparent/sandbox/test_native_code.py`.
"""
