"""The directory that a launcher puts on its workers' PYTHONPATH. It must hold no other module."""
