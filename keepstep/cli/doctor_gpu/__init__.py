"""`keepstep doctor --gpu`: a short recovery test on the GPUs of this machine."""
