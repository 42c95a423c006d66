"""`keepstep demo`: kill a rank of a training job and compare the result with a baseline."""
