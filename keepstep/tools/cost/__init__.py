"""`keepstep cost`: closed-form and simulated cost of failures."""
