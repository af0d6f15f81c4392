"""Acquiring, holding and handing over keys."""
