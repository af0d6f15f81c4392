"""The gRPC stream that all watches of a client share."""
