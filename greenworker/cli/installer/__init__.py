"""The parts of ``greenworker service``: what a service consists of, its files, and the dialogue with systemd."""
