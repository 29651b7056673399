-- A tombstone has only the primary key. The customer is part of it, so that Totals.java knows whose order was deleted.
CREATE TABLE orders (customer text, id bigint, cents bigint NOT NULL, PRIMARY KEY (customer, id));

-- The destination of export.json.
CREATE TABLE exported_orders (LIKE orders INCLUDING ALL);

-- The source of outbox.json, with the columns that Debezium's event router expects.
CREATE TABLE outbox (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    aggregatetype text NOT NULL,
    aggregateid text NOT NULL,
    payload jsonb
);
