-- Append your changes. Each must be safe to repeat, and must work with the previous release too.
CREATE TABLE IF NOT EXISTS orders (number bigint PRIMARY KEY, placed timestamptz DEFAULT now());
