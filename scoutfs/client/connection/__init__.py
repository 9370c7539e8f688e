"""A node's connection to the server: discovery, greeting, requests and farewell."""
