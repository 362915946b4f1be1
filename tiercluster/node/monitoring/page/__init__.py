"""What a node shows over HTTP: the page for a browser, and the answers to monitors."""
