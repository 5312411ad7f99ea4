"""Client and server settings from options, files and the environment. Start with ``server_settings``."""
