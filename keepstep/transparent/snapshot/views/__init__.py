"""Memory that several objects of a snapshot share. Start with `survey`, whose result `placement` restores."""
