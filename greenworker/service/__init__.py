"""Running as a service: logging, the journal, systemd notifications, and the IPC between supervisor and worker."""
