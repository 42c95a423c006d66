"""Network findings, and the decisions that follow from them."""
