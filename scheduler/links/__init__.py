"""What is known about the links between machines: probes, their survey, and the report."""
