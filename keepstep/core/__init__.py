"""Pure state machines that make every decision. They use no clock, I/O, randomness or torch."""
