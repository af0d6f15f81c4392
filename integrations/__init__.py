"""Framework integrations. Each is a separate module, so that `coord` itself never imports a framework."""
