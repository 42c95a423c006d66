"""Readers for users' files and typed values, shared by all commands."""
