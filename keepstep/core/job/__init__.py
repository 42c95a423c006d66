"""The controller's state machine and the lifecycle of a job."""
