"""A property test of the script's files: generated scripts get random faults, and must leave torchrun's tree.

A *case* is a module that cases.py generates from a seed. Starting a job costs far more than a case does, so one
job of jobs.py runs many. `python -m tests.chaos.trees` runs a campaign, and test_trees.py a sample.
"""
