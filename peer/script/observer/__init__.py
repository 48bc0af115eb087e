"""Observes a script. No other code hooks into its Python or its torch, or inspects its heap or its frames."""
