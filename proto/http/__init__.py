"""The HTTP server of the monitoring endpoints."""
