"""Terminal and SVG views of the fleet monitor's documents."""
