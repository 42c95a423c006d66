"""Adapts a checkpoint of transparent mode to an edited script and to new settings. Start with `adaptation.py`."""
