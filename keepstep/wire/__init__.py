"""Message encoding, framing and shared-memory layouts. All formats are versioned and strict; none uses
pickle.
"""
