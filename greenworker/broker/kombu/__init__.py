"""All of kombu's other transports, used through its standard consumer and producer."""
