"""Properties of single modules, checked on generated inputs."""
