"""End-to-end tests of transparent mode: unmodified scripts, real kills, and a baseline run."""
