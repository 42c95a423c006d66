"""The campaign that stops jobs during hangs, validations and recoveries."""
