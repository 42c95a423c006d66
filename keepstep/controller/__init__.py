"""The job controller: receives agent events, runs the core state machine, writes the ledger and executes
actions.
"""
