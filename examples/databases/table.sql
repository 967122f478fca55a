CREATE TABLE readings (
  device          text,
  time            timestamptz NOT NULL,
  celsius         double precision NOT NULL,
  kafka_partition integer,
  kafka_offset    bigint
);
