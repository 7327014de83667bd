"""The real coordinator, with stand-ins for the processes of many large machines."""
