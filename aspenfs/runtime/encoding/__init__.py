"""Values on their way to and from people and other nodes: strict JSON, displayed values, refusal codes."""
