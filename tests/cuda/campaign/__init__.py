"""The GPU profile of the fault campaign. It runs on the stub; start reading at `plan`."""
