"""What clients and servers read from options, files and the environment. Begin with ``server_settings``."""
