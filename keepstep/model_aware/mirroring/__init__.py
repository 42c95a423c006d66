"""Mirror a rank that has no replica, and rebuild it from its mirror."""
