"""What the shard knows of the values below hot: indexes that send no messages. Pure."""
