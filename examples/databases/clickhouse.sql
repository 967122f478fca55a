CREATE TABLE readings (
  device String, time DateTime64(3, 'UTC'), celsius Float64,
  kafka_partition UInt64, kafka_offset UInt64
) ENGINE = ReplacingMergeTree ORDER BY (device, time, kafka_partition, kafka_offset);

CREATE TABLE readings_queue (payload String)
ENGINE = Kafka('localhost:9092', 'readings', 'sink-clickhouse', 'RawBLOB');

CREATE MATERIALIZED VIEW readings_view TO readings AS
SELECT _key AS device, _timestamp_ms AS time,
  JSONExtract(payload, 'celsius', 'Nullable(Float64)') AS celsius,
  _partition AS kafka_partition, _offset AS kafka_offset
FROM readings_queue WHERE celsius IS NOT NULL;
