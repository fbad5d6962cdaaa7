"""The engines that implement the tables: LMDB with its journal, and memory."""
