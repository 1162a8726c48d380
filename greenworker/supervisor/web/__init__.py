"""The supervisor's HTTP server: routes, access control, metrics and the dashboard."""
