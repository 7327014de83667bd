"""``make gpu``: everything that needs a real GPU."""
