"""The per-node agent, which starts and monitors workers and holds the state that must outlive them."""
