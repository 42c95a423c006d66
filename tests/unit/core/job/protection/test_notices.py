"""The limits that workers report are shown once, and outlive the controller."""
