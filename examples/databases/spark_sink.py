import os

from pyspark.sql import DataFrame, SparkSession

PACKAGES = "org.apache.spark:spark-sql-kafka-0-10_2.13:4.3.0,org.postgresql:postgresql:42.7.15"


def write(batch: DataFrame, _batch_id: int) -> None:
    login = {"user": "sink", "password": os.environ["PGPASSWORD"], "driver": "org.postgresql.Driver"}
    batch.write.jdbc("jdbc:postgresql://localhost:5432/iot", "readings", "append", login)


spark = SparkSession.builder.config("spark.jars.packages", PACKAGES).getOrCreate()
records = (
    spark.readStream.format("kafka")
    .option("kafka.bootstrap.servers", "localhost:9092")
    .option("subscribe", "readings")
    .option("startingOffsets", "earliest")
    .load()
)
rows = records.selectExpr(
    "string(key) AS device",
    "timestamp AS time",
    "from_json(string(value), 'celsius double').celsius AS celsius",
    "partition AS kafka_partition",
    "offset AS kafka_offset",
).where("celsius IS NOT NULL")
rows.writeStream.foreachBatch(write).option("checkpointLocation", "checkpoint").start().awaitTermination()
