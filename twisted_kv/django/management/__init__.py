"""Django looks for the app's management commands in ``commands``."""
