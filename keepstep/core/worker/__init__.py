"""The recovery protocol as one worker runs it."""
