"""OpenTelemetry and Sentry integrations. Each module requires its own optional package."""
