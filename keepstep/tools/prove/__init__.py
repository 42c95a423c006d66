"""`keepstep prove`: compare a fault-injected run of a script with baseline runs."""
