"""Step time estimation: runs the real queue, flow control and layout on a simulated network."""
