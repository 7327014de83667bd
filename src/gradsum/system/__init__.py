"""The operating system: paths, text files, resource limits and process control."""
