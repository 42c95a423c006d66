"""Run a controller and an agent for `keepstep run`, `keepstep controller` and `keepstep agent`."""
