"""Node health monitoring. Each source turns one system's data into signals; the policy in the core acts on
them.
"""
