"""Tests of the documentation: its examples, and the built site."""
