openapi: 3.1.0
info:
  title: Mainstem admin API
  version: '1'
  description: |
    Served on the admin listener of every node. Any broker or gateway answers for the whole cluster.

    - With security, `x-needs` is the operation on Cluster that a route needs, and `x-also-needs` names further
      rights. `write` is needed on the topic, and nothing on Cluster. Lists of topics, groups, retained messages and
      subscriptions omit what the caller may not describe; the topic of such a will or traced message is empty.
    - A route with GET and POST is a lookup: POST takes the same parameters as a JSON object of strings, for cursors
      and ids that are too long for a URL. Any other POST needs `Content-Type: application/json`.
    - Unknown parameters and keys are rejected. Responses may gain keys.
    - A page may be short or empty although `next` is not null.
    - Keys that end in `_ms` are milliseconds; times count from the Unix epoch.
    - A request's head may have 64 KiB, and its body 1 MiB unless the route states more.
servers: [{url: /api/v1}]
security: [{basic: []}, {bearer: []}, {session: []}]

paths:
  /:
    get:
      operationId: listRoutes
      summary: The routes
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/ApiRoute'}}}}}
        default: &rejected {$ref: '#/components/responses/Rejected'}
  /openapi.yaml:
    get:
      operationId: getOpenApi
      summary: This file
      x-needs: null
      security: []
      responses:
        '200': {description: OK, content: {application/yaml: {schema: {type: string}}}}
        default: *rejected
  /info:
    get:
      operationId: getInfo
      summary: Whether a login is needed
      x-needs: null
      security: []
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Info'}}}}
        default: *rejected
  /login:
    post:
      operationId: login
      summary: Start a login session
      description: Send Basic or Bearer credentials. The session is valid at this node only, for at most 12 hours.
      x-needs: describe
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Login'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /logout:
    post:
      operationId: logout
      summary: End the login session of this request
      description: A session can end itself even if its user has lost Describe.
      x-needs: describe
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
        default: *rejected
  /warnings:
    post:
      operationId: getWarnings
      summary: What an operator should know before a change
      description: Changes nothing, and does not validate the change. The command line and the console show these texts.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/PlannedChange'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ChangeWarnings'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: 'The change needs security, which is off.'}
        default: *rejected
  /healthz:
    get:
      operationId: getHealth
      summary: Whether the process runs
      x-needs: null
      security: []
      responses:
        '200': {description: OK, content: {text/plain: {schema: {type: string}}}}
        default: *rejected
  /readyz:
    get:
      operationId: getReadiness
      summary: Whether the node serves clients
      x-needs: null
      security: []
      responses:
        '200': {description: OK, content: {text/plain: {schema: {type: string}}}}
        '503': {$ref: '#/components/responses/Rejected', description: 'The reasons, one a line.'}
        default: *rejected
  /metrics:
    get:
      operationId: getMetrics
      summary: This node's metrics
      description: Describe on the Cluster resource named `metrics` is enough.
      x-needs: describe
      responses:
        '200': {description: OK, content: {text/plain: {schema: {type: string}}, application/openmetrics-text: {schema: {type: string}}}}
        default: *rejected
  /status:
    get:
      operationId: getStatus
      summary: This node
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Status'}}}}
        default: *rejected
  /traffic:
    get:
      operationId: getTraffic
      summary: The client counters of every node
      description: Compute a rate from two samples of one node.
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TrafficReports'}}}}
        default: *rejected
  /cluster/usage:
    get:
      operationId: getUsage
      summary: The version, CPU, memory, disk, drops and failed logins of each broker and gateway
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UsageReports'}}}}
        default: *rejected
  /cluster/history:
    get:
      operationId: getHistory
      summary: The samples of the last 24 hours or since its start, one a minute, of each broker and gateway
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/HistoryReports'}}}}
        default: *rejected
  /cluster/health:
    get:
      operationId: getClusterHealth
      summary: A verdict on the cluster, with its reasons
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Health'}}}}
        default: *rejected
  /denials:
    get:
      operationId: listDenials
      summary: The last 100 denials, failed logins and narrowed subscriptions of each node, and rejected certificates, newest first
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DenialReports'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /debug/file:
    post:
      operationId: readDebugFile
      summary: One file of a debug bundle, from any node
      description: The contents of the files may change between releases. A file has at most 15 MiB.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/ReadDebugFile'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DebugFile'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such node.}
        '503': {$ref: '#/components/responses/Rejected', description: That node does not answer.}
        default: *rejected
  /cluster/status:
    get:
      operationId: getCluster
      summary: The cluster as this node sees it
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ClusterStatus'}}}}
        default: *rejected
  /cluster/nodes:
    get:
      operationId: listNodes
      summary: The nodes
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Node'}}}}}
        default: *rejected
  /cluster/drain:
    post:
      operationId: drainNode
      summary: Start or cancel the drain of a broker
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Drain'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DrainStatus'}}}}
        default: *rejected
  /cluster/drain/status:
    get:
      operationId: getDrain
      summary: The progress of a drain
      x-needs: describe
      parameters: [{name: node, in: query, required: true, schema: {type: integer}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DrainStatus'}}}}
        default: *rejected
  /cluster/remove:
    post:
      operationId: removeNode
      summary: Remove a node from the cluster
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RemoveNode'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DrainStatus'}}}}
        default: *rejected
  /topics:
    get:
      operationId: listTopics
      summary: Topics by name
      x-needs: describe
      parameters:
        - {name: search, in: query, schema: {type: string}, description: 'Part of the name, in any case.'}
        - {name: internal, in: query, schema: {type: boolean, default: false}, description: Also list internal topics.}
        - {name: rates, in: query, schema: {type: boolean, default: false}, description: Adds `per_second` to each topic.}
        - &limit {$ref: '#/components/parameters/limit'}
        - &cursor {$ref: '#/components/parameters/cursor'}
      responses: &listTopics
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TopicPage'}}}}
        default: *rejected
    post: {operationId: listTopicsByPost, x-needs: describe, requestBody: &lookup {$ref: '#/components/requestBodies/Lookup'}, responses: *listTopics}
  /topics/show:
    get:
      operationId: getTopic
      summary: A topic with its configs
      x-needs: describe
      x-also-needs: Describe on the topic
      parameters: [{name: name, in: query, required: true, schema: {type: string}}]
      responses: &getTopic
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TopicDetails'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic.}
        default: *rejected
    post: {operationId: getTopicByPost, x-needs: describe, requestBody: *lookup, responses: *getTopic}
  /topics/rates:
    get:
      operationId: getTopicRates
      summary: The traffic of a topic in the last minute
      x-needs: describe
      parameters: [{name: name, in: query, required: true, schema: {type: string}}]
      responses: &getTopicRates
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Rates'}}}}
        default: *rejected
    post: {operationId: getTopicRatesByPost, x-needs: describe, requestBody: *lookup, responses: *getTopicRates}
  /topics/partitions:
    get:
      operationId: listPartitions
      summary: The partitions of a topic
      x-needs: describe
      x-also-needs: Describe on the topic
      parameters: [{name: name, in: query, required: true, schema: {type: string}}, *limit, *cursor]
      responses: &listPartitions
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/PartitionPage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic.}
        default: *rejected
    post: {operationId: listPartitionsByPost, x-needs: describe, requestBody: *lookup, responses: *listPartitions}
  /topics/segments:
    get:
      operationId: listSegments
      summary: The segments of a partition, newest first
      x-needs: describe
      x-also-needs: Describe on the topic
      parameters:
        - {name: name, in: query, required: true, schema: {type: string}}
        - {name: partition, in: query, required: true, schema: {type: integer, minimum: 0}}
        - *limit
        - *cursor
      responses: &listSegments
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SegmentPage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic or partition.}
        default: *rejected
    post: {operationId: listSegmentsByPost, x-needs: describe, requestBody: *lookup, responses: *listSegments}
  /topics/create:
    post:
      operationId: createTopic
      summary: Create a topic
      x-needs: alter
      x-also-needs: Create on the topic or on Cluster
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewTopic'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TopicDetails'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: It exists.}
        default: *rejected
  /topics/delete:
    post:
      operationId: deleteTopic
      summary: Delete a topic
      x-needs: alter
      x-also-needs: Delete on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Named'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Named'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic.}
        default: *rejected
  /topics/alter:
    post:
      operationId: alterTopic
      summary: Change configs of a topic
      x-needs: alter
      x-also-needs: AlterConfigs on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/AlterTopic'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ConfigsAltered'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic.'}
        default: *rejected
  /topics/grow:
    post:
      operationId: growTopic
      summary: Add partitions up to a new total
      x-needs: alter
      x-also-needs: Alter on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/GrowTopic'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/GrowTopic'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic.'}
        default: *rejected
  /topics/reassign:
    post:
      operationId: reassignTopic
      summary: Move partitions, change the replication factor, or cancel that
      x-needs: alter
      x-also-needs: Describe on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Reassign'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Reassigned'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic or partition.'}
        '409': {$ref: '#/components/responses/Rejected', description: 'There is nothing to cancel, or the cluster has changed meanwhile.'}
        default: *rejected
  /topics/reassignments:
    get:
      operationId: listReassignments
      summary: The partitions of a topic that are moving
      x-needs: describe
      x-also-needs: Describe on the topic
      parameters: [{name: name, in: query, required: true, schema: {type: string}}, *limit, *cursor]
      responses: &listReassignments
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/MovePage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic.}
        default: *rejected
    post: {operationId: listReassignmentsByPost, x-needs: describe, requestBody: *lookup, responses: *listReassignments}
  /schemas:
    get:
      operationId: listSchemas
      summary: The schemas of topics, without their files
      x-needs: describe
      x-also-needs: DescribeConfigs on each listed topic
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/SchemaInfo'}}}}}
        default: *rejected
  /schemas/show:
    get:
      operationId: getSchema
      summary: The schema of a topic
      x-needs: describe
      x-also-needs: DescribeConfigs on the topic
      parameters: [{name: topic, in: query, required: true, schema: {type: string}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SchemaInfo'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic or schema.'}
        default: *rejected
  /schemas/set:
    post:
      operationId: setSchema
      summary: Add a version to the schema of a topic, or change its effects
      x-needs: alter
      x-also-needs: AlterConfigs on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/SetSchema'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SchemaInfo'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic.'}
        '409': {$ref: '#/components/responses/Rejected', description: 'The format differs, or the name for dead letters is taken.'}
        default: *rejected
  /schemas/check:
    post:
      operationId: checkSchema
      summary: Try the newest records of a topic against a schema
      x-needs: alter
      x-also-needs: Read and DescribeConfigs on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/CheckSchema'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SchemaChecked'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic or schema.'}
        default: *rejected
  /schemas/remove:
    post:
      operationId: removeSchema
      summary: Remove the schema of a topic
      x-needs: alter
      x-also-needs: AlterConfigs on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RemoveSchema'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SchemaInfo'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic or schema.'}
        '409': {$ref: '#/components/responses/Rejected', description: 'The schema has changed meanwhile.'}
        default: *rejected
  /setup/read:
    post:
      operationId: readSetup
      summary: The stored topics, configs and links, with their origins
      description: Only a super user may call this. It changes nothing.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/StoredSetup'}}}}
        default: *rejected
  /setup/topic:
    post:
      operationId: declareTopic
      summary: Create a topic of a set-up file
      description: Only a super user may call this.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/DeclareTopic'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
        default: *rejected
  /setup/schema:
    post:
      operationId: declareSchema
      summary: Give a topic the whole schema of a set-up file, in one change
      description: Only a super user may call this. The body may have 64 MiB.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/DeclareSchema'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SchemaDeclared'}}}}
        default: *rejected
  /setup/sync:
    post:
      operationId: syncNodes
      summary: Wait until all changes of the metadata and of users hold on every live node
      description: Only a super user may call this.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Empty'}}}}
        default: *rejected
  /records/delete:
    post:
      operationId: deleteRecords
      summary: Delete the oldest records of a topic
      description: After a 503 some partitions may have lost their records; after any other error none has.
      x-needs: alter
      x-also-needs: Delete on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/DeleteRecords'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RecordsDeleted'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic or partition.'}
        default: *rejected
  /groups/delete:
    post:
      operationId: deleteGroup
      summary: Delete a group with its offsets
      x-needs: alter
      x-also-needs: Delete on the group
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/DeleteGroup'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/OffsetsDeleted'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such group.'}
        '409': {$ref: '#/components/responses/Rejected', description: 'The group has members.'}
        default: *rejected
  /groups/offsets/delete:
    post:
      operationId: deleteGroupOffsets
      summary: Delete the offsets of a group in one topic
      x-needs: alter
      x-also-needs: Delete on the group, and Read on the topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/DeleteOffsets'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/OffsetsDeleted'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such group or offset.'}
        '409': {$ref: '#/components/responses/Rejected', description: 'Members of the group read the topic.'}
        default: *rejected
  /groups/configs:
    get:
      operationId: listGroupConfigs
      summary: The configs of a group, which need not exist
      x-needs: describe
      x-also-needs: DescribeConfigs on the group
      parameters: [{name: id, in: query, required: true, schema: {type: string}}]
      responses: &listGroupConfigs
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Config'}}}}}
        default: *rejected
    post: {operationId: listGroupConfigsByPost, x-needs: describe, requestBody: *lookup, responses: *listGroupConfigs}
  /groups/configs/alter:
    post:
      operationId: alterGroupConfigs
      summary: Change the configs of the group whose id is `name`
      x-needs: alter
      x-also-needs: AlterConfigs on the group
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/AlterTopic'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ConfigsAltered'}}}}
        default: *rejected
  /cluster/elect:
    post:
      operationId: electLeaders
      summary: Elect the preferred leaders, or unclean ones
      description: It waits for at most 60 s. An election that has timed out may still take effect.
      x-needs: alter
      x-also-needs: Describe on a topic that is named
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Elect'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Elected'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such topic or partition.'}
        default: *rejected
  /cluster/transactions:
    get:
      operationId: listTransactions
      summary: Open transactions, the oldest first
      x-needs: describe
      x-also-needs: Describe on each transactional id; others are left out
      parameters: [*limit, *cursor]
      responses: &listTransactions
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TransactionPage'}}}}
        default: *rejected
    post: {operationId: listTransactionsByPost, x-needs: describe, requestBody: *lookup, responses: *listTransactions}
  /cluster/configs:
    get:
      operationId: listBrokerConfigs
      summary: Broker configs by name
      description: All configs of `node`, or without it the defaults of all nodes that can change at run time.
      x-needs: describe
      x-also-needs: DescribeConfigs on Cluster
      parameters: [{name: node, in: query, schema: {type: integer}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Config'}}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such broker or gateway.}
        default: *rejected
  /cluster/configs/alter:
    post:
      operationId: alterBrokerConfigs
      summary: Change broker configs, for one node or for all
      x-needs: alter
      x-also-needs: AlterConfigs on Cluster
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/AlterBrokers'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ConfigsAltered'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such broker or gateway.'}
        default: *rejected
  /records:
    get:
      operationId: readRecords
      summary: Committed records, by Kafka topic or MQTT filter
      description: >-
        Give `topic` or `filter`, and at most one of `from`, `offset` and `time_ms`. Forward reads from there on, by
        default from the earliest record; backward reads what is before it, by default from the latest. `cursor`
        replaces these three and `direction`, and needs the same topic, partition or filter. A forward read at the end
        waits up to `wait_ms` for a record. Keys, values and headers are cut to `bytes_max`.
        `until` is for a forward read without `wait_ms`.
      x-needs: describe
      x-also-needs: Read on the topic; by filter, the rights of a subscriber
      parameters:
        - {name: topic, in: query, schema: {type: string}, description: A Kafka topic.}
        - {name: partition, in: query, schema: {type: integer, minimum: 0}, description: Only this partition of `topic`.}
        - {name: filter, in: query, schema: {type: string}, description: An MQTT topic filter.}
        - {name: direction, in: query, schema: {type: string, enum: [forward, backward], default: forward}}
        - {name: from, in: query, schema: {type: string, enum: [earliest, latest]}}
        - {name: offset, in: query, schema: {type: integer, minimum: 0}}
        - &fromTime {name: time_ms, in: query, schema: {type: integer, minimum: 0},
          description: 'A forward read selects the records with this timestamp or a later one, on all its pages.'}
        - {name: seek, in: query, schema: {type: boolean},
          description: 'Takes `time_ms` only as a position, as a Kafka consumer does, so older records may follow. Give it with each page.'}
        - {name: cursor, in: query, schema: {type: string}, description: '`next` or `tail` of a page.'}
        - {name: until, in: query, schema: {type: string}, description: '`tail` of a page, at which the read ends.'}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 100},
          description: 'With `parts`, neither the maximum nor the default applies.'}
        - {name: wait_ms, in: query, schema: {type: integer, minimum: 0, maximum: 30000, default: 0}}
        - {name: bytes_max, in: query, schema: {type: integer, minimum: 0}}
        - {name: parts, in: query, schema: {type: string},
          description: 'For many records: the page is bounded by bytes, and is not indented. `all` keeps the `items`. A list of `position`, `mqtt_topic`, `key`, `value` and `decoded`, separated by commas and possibly empty, gives `rows` instead. It excludes `bytes_max`.'}
        - &toOffset {name: to_offset, in: query, schema: {type: integer, minimum: 0},
          description: 'Ends a forward read before this offset. `tail` is then that end, for `until` of later pages.'}
        - &toTime {name: to_time_ms, in: query, schema: {type: integer, minimum: 0},
          description: 'Selects the timestamps from `time_ms` to before this time, up to the present end. `tail` then serves only as `until`.'}
        - {name: all_fields, in: query, schema: {type: boolean},
          description: 'Adds `all_fields` to each record. It implies `decode`, and excludes `bytes_max`.'}
        - &text {name: text, in: query, schema: {type: string},
          description: 'Only records whose value, MQTT topic, key or headers contain this text. A value is also searched as it is decoded.'}
        - &where {name: where, in: query, schema: {type: string},
          description: 'Only records whose payload meets this condition, such as `celsius>30 and not (mode=off or state="door open")`.'}
        - &decode {name: decode, in: query, schema: {type: string, enum: [auto, all, json, cbor, msgpack]},
          description: 'How payloads are read. With it, CBOR and MessagePack are also given as `decoded`, and with `all` every known encoding is.'}
        - {name: fields, in: query, schema: {type: string}, description: 'Up to 16 paths, separated by commas.'}
        - &publisher {name: client_id, in: query, schema: {type: string}, description: Only records that this MQTT client has published.}
      responses: &readRecords
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RecordPage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic or partition.}
        default: *rejected
    post: {operationId: readRecordsByPost, x-needs: describe, requestBody: *lookup, responses: *readRecords}
  /records/summary:
    get:
      operationId: summariseRecords
      summary: Counts, last values and the range of a field, by MQTT topic and time
      description: >-
        Reads forward what `/records` reads with the same parameters, and sums it up by name: the MQTT topic, or else the
        key. Follow `next` while `more`, and add up the summaries that have the same `name` and `time_ms`.
      x-needs: describe
      x-also-needs: Read on the topic; by filter, the rights of a subscriber
      parameters:
        - {name: topic, in: query, schema: {type: string}, description: A Kafka topic.}
        - {name: partition, in: query, schema: {type: integer, minimum: 0}, description: Only this partition of `topic`.}
        - {name: filter, in: query, schema: {type: string}, description: An MQTT topic filter.}
        - {name: from, in: query, schema: {type: string, enum: [earliest, latest]}}
        - {name: offset, in: query, schema: {type: integer, minimum: 0}}
        - *fromTime
        - {name: cursor, in: query, schema: {type: string}, description: '`next` or `tail` of a page.'}
        - {name: until, in: query, schema: {type: string}, description: '`tail` of a page, at which the read ends.'}
        - *toOffset
        - *toTime
        - *text
        - *where
        - *decode
        - *publisher
        - {name: field, in: query, schema: {type: string}, description: Measures this field where it is a number.}
        - {name: step_ms, in: query, schema: {type: integer, minimum: 1}, description: Groups also by steps of time.}
        - {name: parts, in: query, schema: {type: string, enum: [all]},
          description: 'The page is bounded by bytes instead of by 5,000 summaries, and is not indented.'}
        - {name: merged, in: query, schema: {type: boolean}, description: All names count as the empty name.}
      responses: &summariseRecords
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SummaryPage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic or partition.}
        default: *rejected
    post: {operationId: summariseRecordsByPost, x-needs: describe, requestBody: *lookup, responses: *summariseRecords}
  /records/produce:
    post:
      operationId: produceRecords
      summary: Append records as a Kafka producer with acks=all
      description: >-
        The body may have 64 MiB; without Alter on Cluster 4 MiB, and quotas apply. The topic is created if
        `auto.create.topics.enable` and the ACLs allow it. After a 503 some records may be stored; after any other
        error none is.
      x-needs: write
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Produce'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Produced'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such topic or partition.}
        default: *rejected
  /groups:
    get:
      operationId: listGroups
      summary: Consumer groups by id
      x-needs: describe
      parameters: [{name: search, in: query, schema: {type: string}, description: 'Part of the id, in any case.'}, *limit, *cursor]
      responses: &listGroups
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/GroupPage'}}}}
        default: *rejected
    post: {operationId: listGroupsByPost, x-needs: describe, requestBody: *lookup, responses: *listGroups}
  /groups/lagging:
    get:
      operationId: listLaggingGroups
      summary: The groups with the most lag, highest first, except those that have been unused for over 7 days
      x-needs: describe
      parameters: [{name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100, default: 5}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/LaggingGroups'}}}}
        default: *rejected
  /groups/show:
    get:
      operationId: getGroup
      summary: A group
      x-needs: describe
      x-also-needs: Describe on the group
      parameters: [{name: id, in: query, required: true, schema: {type: string}}]
      responses: &getGroup
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Group'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such group.}
        default: *rejected
    post: {operationId: getGroupByPost, x-needs: describe, requestBody: *lookup, responses: *getGroup}
  /groups/members:
    get:
      operationId: listMembers
      summary: The members of a group
      x-needs: describe
      x-also-needs: Describe on the group
      parameters: [{name: id, in: query, required: true, schema: {type: string}}, *limit, *cursor]
      responses: &listMembers
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/MemberPage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such group.}
        default: *rejected
    post: {operationId: listMembersByPost, x-needs: describe, requestBody: *lookup, responses: *listMembers}
  /groups/offsets:
    get:
      operationId: listGroupOffsets
      summary: The offsets and lag of a group
      x-needs: describe
      x-also-needs: Describe on the group
      parameters: [{name: id, in: query, required: true, schema: {type: string}}, *limit, *cursor]
      responses: &listGroupOffsets
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/GroupOffsetPage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such group.}
        default: *rejected
    post: {operationId: listGroupOffsetsByPost, x-needs: describe, requestBody: *lookup, responses: *listGroupOffsets}
  /groups/reset:
    post:
      operationId: resetGroup
      summary: Move the offsets of a group
      x-needs: alter
      x-also-needs: Read on the group and on its topics
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/ResetGroup'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/GroupReset'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'No such group, topic or partition.'}
        '409': {$ref: '#/components/responses/Rejected', description: 'The group has members, or `previewed` no longer holds.'}
        default: *rejected
  /mqtt/routes:
    get:
      operationId: listMqttRoutes
      summary: The routes from MQTT filters to Kafka topics
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/MqttRoute'}}}}}
        default: *rejected
  /mqtt/routes/test:
    get:
      operationId: testMqttRoute
      summary: Where a publish to an MQTT topic is stored
      x-needs: describe
      parameters: [{name: topic, in: query, required: true, schema: {type: string}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RouteTest'}}}}
        default: *rejected
  /mqtt/routes/add:
    post:
      operationId: addMqttRoute
      summary: Add a route
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewMqttRoute'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/MqttRoute'}}}}
        default: *rejected
  /mqtt/routes/remove:
    post:
      operationId: removeMqttRoute
      summary: Remove a route
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/OfFilter'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/MqttRoute'}}}}
        default: *rejected
  /mqtt/clients:
    get:
      operationId: listClients
      summary: Connected MQTT clients
      x-needs: describe
      parameters:
        - {name: prefix, in: query, schema: {type: string}, description: The start of the client id.}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the client id, in any case.'}
        - {name: user, in: query, schema: {type: string}}
        - *limit
        - *cursor
      responses: &listClients
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ClientPage'}}}}
        default: *rejected
    post: {operationId: listClientsByPost, x-needs: describe, requestBody: *lookup, responses: *listClients}
  /mqtt/clients/kick:
    post:
      operationId: kickClient
      summary: Disconnect a client
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/OfClient'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Ended'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: It is not connected.}
        default: *rejected
  /mqtt/rebalance:
    post:
      operationId: rebalanceClients
      summary: One step of `mainstem mqtt rebalance`
      description: >-
        It disconnects the clients of `disconnect`, which publishes their wills and ends their clean sessions. It then
        counts the clients of each node. An empty object only counts.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RebalanceStep'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ClientCounts'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such broker or gateway.}
        '409': {$ref: '#/components/responses/Rejected', description: A step of another `run` has begun within 5 s.}
        default: *rejected
  /mqtt/sessions:
    get:
      operationId: listSessions
      summary: MQTT sessions
      x-needs: describe
      parameters:
        - {name: prefix, in: query, schema: {type: string}, description: The start of the client id.}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the client id, in any case.'}
        - {name: user, in: query, schema: {type: string}}
        - {name: online, in: query, schema: {type: boolean}, description: "Only those with a connection, or without one."}
        - *limit
        - *cursor
      responses: &listSessions
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SessionPage'}}}}
        default: *rejected
    post: {operationId: listSessionsByPost, x-needs: describe, requestBody: *lookup, responses: *listSessions}
  /mqtt/sessions/show:
    get:
      operationId: getSession
      summary: A session
      x-needs: describe
      parameters: [{name: client_id, in: query, required: true, schema: {type: string}}]
      responses: &getSession
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Session'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such session.}
        default: *rejected
    post: {operationId: getSessionByPost, x-needs: describe, requestBody: *lookup, responses: *getSession}
  /mqtt/fleet:
    get:
      operationId: getFleet
      summary: The numbers of online and offline devices, and of the messages that wait for offline devices
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Fleet'}}}}
        default: *rejected
  /mqtt/devices:
    get:
      operationId: listDevices
      summary: Online and offline sessions, with their waiting messages and last disconnects
      description: The messages are counted for each request, and a page ends after about a second of counting. Shared subscriptions are not counted.
      x-needs: describe
      parameters:
        - {name: prefix, in: query, schema: {type: string}, description: The start of the client id.}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the client id, in any case.'}
        - {name: user, in: query, schema: {type: string}}
        - {name: online, in: query, schema: {type: boolean}, description: "Only those with a connection, or without one."}
        - {name: address, in: query, schema: {type: string},
          description: 'An IP address, with or without a port, or the start of one. An offline session keeps no port, and an anonymous one no address.'}
        - {name: waiting, in: query, schema: {type: boolean, default: false},
          description: 'Only devices for which messages wait, or whose count is not `complete`.'}
        - *limit
        - *cursor
      responses: &listDevices
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DevicePage'}}}}
        default: *rejected
    post: {operationId: listDevicesByPost, x-needs: describe, requestBody: *lookup, responses: *listDevices}
  /mqtt/device:
    get:
      operationId: getDevice
      summary: A client's verdict, session, subscriptions, disconnects, counters, backlog and rights
      x-needs: describe
      parameters:
        - {name: client_id, in: query, required: true, schema: {type: string}}
        - {name: missing, in: query, schema: {type: boolean, default: false},
          description: 'Also explains an id that is known only from a rejection or from presence, instead of failing.'}
      responses: &getDevice
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Device'}}}}
        default: *rejected
    post: {operationId: getDeviceByPost, x-needs: describe, requestBody: *lookup, responses: *getDevice}
  /mqtt/troubled:
    get:
      operationId: listTroubledDevices
      summary: The devices in trouble, with or without a session, each with its verdict
      description: A page examines up to 2,000 devices that have had an incident.
      x-needs: describe
      parameters:
        - {name: prefix, in: query, schema: {type: string}, description: The start of the client id.}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the client id, in any case.'}
        - {name: state, in: query, schema: {$ref: '#/components/schemas/Trouble'}}
        - {name: has_session, in: query, schema: {type: boolean}}
        - {name: silent_seconds, in: query, schema: {type: integer, minimum: 1}, description: 'Lists instead the connected devices that
            have not published for this long, in the state `silent`. Excludes `state` and `has_session`.'}
        - *limit
        - *cursor
      responses: &listTroubledDevices
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TroubledPage'}}}}
        default: *rejected
    post: {operationId: listTroubledDevicesByPost, x-needs: describe, requestBody: *lookup, responses: *listTroubledDevices}
  /mqtt/troubled/summary:
    get:
      operationId: getTroubleSummary
      summary: The numbers of devices in trouble, and the waves of losses, failed logins and takeovers
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TroubleSummary'}}}}
        default: *rejected
  /mqtt/presence:
    get:
      operationId: getPresence
      summary: A client's last record in mqtt.presence; also needs Read on it
      x-needs: describe
      parameters: [{name: client, in: query, required: true, schema: {type: string}}]
      responses: &getPresence
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Presence'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: 'Presence is off, or has no record of the client.'}
        default: *rejected
    post: {operationId: getPresenceByPost, x-needs: describe, requestBody: *lookup, responses: *getPresence}
  /mqtt/sessions/delete:
    post:
      operationId: deleteSession
      summary: Delete a session
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/OfClient'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Ended'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such session.}
        default: *rejected
  /mqtt/subscriptions:
    get:
      operationId: listSubscriptions
      summary: Subscriptions
      x-needs: describe
      parameters:
        - {name: client_id, in: query, schema: {type: string}}
        - {name: topic, in: query, schema: {type: string}, description: Only those that match this topic name.}
        - *limit
        - *cursor
      responses: &listSubscriptions
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SubscriptionPage'}}}}
        default: *rejected
    post: {operationId: listSubscriptionsByPost, x-needs: describe, requestBody: *lookup, responses: *listSubscriptions}
  /mqtt/subscriptions/shared:
    get:
      operationId: listSharedSubscriptions
      summary: Shared subscriptions, with their members, waiting messages and lag time
      description: A page has at most 50 items. The route answers 503 until the whole cluster is upgraded.
      x-needs: describe
      parameters:
        - {name: topic, in: query, schema: {type: string}, description: Only those that match this topic name.}
        - *limit
        - *cursor
      responses: &listSharedSubscriptions
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SharedSubscriptionPage'}}}}
        default: *rejected
    post: {operationId: listSharedSubscriptionsByPost, x-needs: describe, requestBody: *lookup, responses: *listSharedSubscriptions}
  /mqtt/retained:
    get:
      operationId: listRetained
      summary: Retained messages
      x-needs: describe
      parameters:
        - {name: filter, in: query, schema: {type: string, default: '#'}}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the topic, in any case.'}
        - {name: values, in: query, schema: {type: boolean, default: false}, description: Adds `payload` to each message.}
        - *limit
        - *cursor
      responses: &listRetained
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RetainedPage'}}}}
        default: *rejected
    post: {operationId: listRetainedByPost, x-needs: describe, requestBody: *lookup, responses: *listRetained}
  /mqtt/retained/tree:
    get:
      operationId: listRetainedLevel
      summary: One level of the tree of retained topics
      description: Without `parent`, the first level. An empty `parent` lists what is below a leading slash.
      x-needs: describe
      parameters:
        - {name: parent, in: query, schema: {type: string}}
        - {name: values, in: query, schema: {type: boolean, default: false},
          description: 'Adds `payload` to each message, and `below` to each level.'}
        - *limit
        - *cursor
      responses: &listRetainedLevel
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RetainedTreePage'}}}}
        default: *rejected
    post: {operationId: listRetainedLevelByPost, x-needs: describe, requestBody: *lookup, responses: *listRetainedLevel}
  /mqtt/retained/count:
    get:
      operationId: countRetained
      summary: The number of retained messages that a filter matches
      x-needs: describe
      parameters:
        - {name: filter, in: query, schema: {type: string, default: '#'}}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the topic, in any case.'}
      responses: &countRetained
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/MessageCount'}}}}
        default: *rejected
    post: {operationId: countRetainedByPost, x-needs: describe, requestBody: *lookup, responses: *countRetained}
  /mqtt/retained/show:
    get:
      operationId: getRetained
      summary: A retained message
      x-needs: describe
      x-also-needs: Read on the MQTT topic
      parameters: [{name: topic, in: query, required: true, schema: {type: string}},
        {name: decode, in: query, schema: {type: boolean}, description: Also gives a binary payload as `decoded`.}]
      responses: &getRetained
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Message'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such retained message.}
        default: *rejected
    post: {operationId: getRetainedByPost, x-needs: describe, requestBody: *lookup, responses: *getRetained}
  /mqtt/retained/delete:
    post:
      operationId: deleteRetained
      summary: Delete a retained message
      x-needs: alter
      x-also-needs: Write on the MQTT topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/OfTopic'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/OfTopic'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such retained message.}
        default: *rejected
  /mqtt/delayed:
    get:
      operationId: listDelayed
      summary: Delayed messages that wait, in the order in which they are due
      x-needs: describe
      parameters: [{name: filter, in: query, schema: {type: string}}, *limit, *cursor]
      responses: &listDelayed
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DelayedPage'}}}}
        default: *rejected
    post: {operationId: listDelayedByPost, x-needs: describe, requestBody: *lookup, responses: *listDelayed}
  /mqtt/delayed/cancel:
    post:
      operationId: cancelDelayed
      summary: Cancel one delayed message, or those that a filter matches
      x-needs: alter
      x-also-needs: Write on the MQTT topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/CancelDelayed'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Cancelled'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No message with this id waits.}
        '409': {$ref: '#/components/responses/Rejected', description: The message is being published.}
        default: *rejected
  /mqtt/top/devices:
    get:
      operationId: rankDevices
      summary: The connected devices that publish most
      description: >-
        The request measures the connections that exist at its start for `window_ms`.
        A rate is null if there were fewer than two messages. Among equal rates, the higher total comes first.
      x-needs: describe
      parameters:
        - {name: window_ms, in: query, schema: {type: integer, minimum: 100, maximum: 5000, default: 500}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 500, default: 20}}
      responses: &rankDevices
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/DeviceRanking'}}}}
        default: *rejected
    post: {operationId: rankDevicesByPost, x-needs: describe, requestBody: *lookup, responses: *rankDevices}
  /mqtt/top/topics:
    get:
      operationId: rankMqttTopics
      summary: The MQTT topics with most messages
      description: The request reads the last 10 seconds of the log, for about a second at most.
      x-needs: describe
      x-also-needs: The rights of a subscriber
      parameters:
        - {name: filter, in: query, schema: {type: string, default: '#'}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 500, default: 20}}
      responses: &rankMqttTopics
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/MqttTopicRanking'}}}}
        default: *rejected
    post: {operationId: rankMqttTopicsByPost, x-needs: describe, requestBody: *lookup, responses: *rankMqttTopics}
  /mqtt/retained/delete-matching:
    post:
      operationId: deleteMatchingRetained
      summary: Count the retained messages that a filter matches, and then delete those
      description: >-
        Send `dry_run` first, and then the `plan` of each response until it is null. A message that is published after
        the dry run stays, so a plan may be repeated, at any node.
      x-needs: alter
      x-also-needs: Write on each MQTT topic
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/DeleteMatching'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RetainedDeletion'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: The plan would now delete more than it has counted.}
        default: *rejected
  /mqtt/publish:
    post:
      operationId: publish
      summary: Publish a message
      description: The body may have 64 MiB; without Alter on Cluster 4 MiB, and quotas apply.
      x-needs: write
      parameters:
        - {name: recipients, in: query, schema: {type: boolean, default: false},
          description: 'Counts the sessions that will get the message, which visits every session.'}
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewMessage'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Published'}}}}
        default: *rejected
  /mqtt/traces:
    get:
      operationId: listTraces
      summary: The running traces, and the ended ones that can still be read
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TraceList'}}}}
        default: *rejected
  /mqtt/traces/start:
    post:
      operationId: startTrace
      summary: Record the packets of a client
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewTrace'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Trace'}}}}
        '429': {$ref: '#/components/responses/Rejected', description: Too many traces run.}
        default: *rejected
  /mqtt/traces/events:
    get:
      operationId: listTraceEvents
      summary: What a trace has recorded since a cursor
      x-needs: describe
      parameters:
        - {name: id, in: query, required: true, schema: {type: string}}
        - {name: cursor, in: query, schema: {type: string}}
      responses: &listTraceEvents
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TracePage'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such trace.}
        default: *rejected
    post: {operationId: listTraceEventsByPost, x-needs: describe, requestBody: *lookup, responses: *listTraceEvents}
  /mqtt/traces/stop:
    post:
      operationId: stopTrace
      summary: Stop a trace
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/OfTrace'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/OfTrace'}}}}
        default: *rejected
  /users:
    get:
      operationId: listUsers
      summary: Users by name
      x-needs: describe
      parameters:
        - {name: prefix, in: query, schema: {type: string}, description: The start of the name.}
        - {name: search, in: query, schema: {type: string}, description: 'Part of the name, in any case.'}
        - {name: after, in: query, schema: {type: string}, description: '`next` of the page before.'}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 100000, default: 1000}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UserPage'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/add:
    post:
      operationId: addUser
      summary: Add a user
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/SetUser'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UserChanged'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: 'It exists, or security is off.'}
        default: *rejected
  /users/passwd:
    post:
      operationId: changeUser
      summary: Change a user's password or roles
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/SetUser'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UserChanged'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such user.}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/remove:
    post:
      operationId: removeUser
      summary: Remove a user
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RemoveUser'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UserRemoved'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such user.}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/retire:
    post:
      operationId: retireUser
      summary: Ban a user's name, and clear its stored user, sessions, retained messages and troubles
      description: The name needs no stored user. While `unreachable` is not empty, the stored user stays, and the request must be repeated.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RetireUser'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UserRetired'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/test:
    post:
      operationId: testUser
      summary: Try a login with a password
      description: For a user that is not stored, the node calls its login service and neither reads nor fills the cache.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/TestUser'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UserTested'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/import:
    post:
      operationId: importUsers
      summary: Import users with Mosquitto's password hashes
      description: The body may have 64 MiB.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/ImportUsers'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/UsersImported'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/import/plan:
    post:
      operationId: planImport
      summary: Read a CSV of users, and generate the passwords of new ones
      description: >-
        This stores nothing. Save the generated passwords, and then send `users` to `/users/import/apply`.
        The file may have 32 MiB and 200,000 users.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/PlanImport'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/ImportPlan'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /users/import/apply:
    post:
      operationId: applyImport
      summary: Store planned users
      description: >-
        A request may be repeated, at any node. A new user never replaces a stored one, and a change never brings a
        removed user back.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/ApplyImport'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Provisioned'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /acls:
    get:
      operationId: listAcls
      summary: All ACLs
      x-needs: describe
      parameters: [{name: principal, in: query, schema: {type: string}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Rule'}}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /acls/page:
    get:
      operationId: pageAcls
      summary: ACLs in pages
      x-needs: describe
      parameters:
        - {name: search, in: query, schema: {type: string}, description: 'Part of the principal or the name, in any case.'}
        - {name: user, in: query, schema: {type: string}, description: 'Only the ACLs of this user, of its stored roles and of `User:*`.'}
        - *limit
        - *cursor
      responses: &pageAcls
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RulePage'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
    post: {operationId: pageAclsByPost, x-needs: describe, requestBody: *lookup, responses: *pageAcls}
  /acls/check:
    get:
      operationId: checkAcls
      summary: Whether an operation is allowed, and why
      x-needs: describe
      parameters:
        - {name: principal, in: query, required: true, schema: {type: string}}
        - {name: operation, in: query, required: true, schema: {$ref: '#/components/schemas/Operation'}}
        - {name: resource, in: query, required: true, schema: {type: string, enum: [topic, group, transactional-id, cluster, mqtt]}}
        - {name: name, in: query, schema: {type: string}, description: Needed except for the cluster. The cluster named metrics is the metrics alone.}
        - {name: host, in: query, schema: {type: string}, description: An IP address.}
        - {name: client_id, in: query, schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Checked'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /acls/add:
    post:
      operationId: addAcls
      summary: Add ACLs
      description: The body may have 64 MiB.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/AddRules'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RulesAdded'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /acls/remove:
    post:
      operationId: removeAcls
      summary: Remove exactly these ACLs
      description: The body may have 64 MiB.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/Rules'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RulesRemoved'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: None of them exists.}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /quotas:
    get:
      operationId: listQuotas
      summary: All quotas
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/EntityQuotas'}}}}}
        default: *rejected
  /quotas/set:
    post:
      operationId: setQuotas
      summary: Set quotas, and get all of the entity
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/SetQuotas'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/EntityQuotas'}}}}
        default: *rejected
  /quotas/remove:
    post:
      operationId: removeQuotas
      summary: Remove quotas, and get those that remain
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RemoveQuotas'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/EntityQuotas'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: The entity has none of them.}
        default: *rejected
  /bans:
    get:
      operationId: listBans
      summary: All bans
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Ban'}}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /bans/add:
    post:
      operationId: addBan
      summary: Ban a user, a client id or an address
      description: A longer ban of the same target stays. The response is the ban that is in force.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewBan'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Ban'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /bans/remove:
    post:
      operationId: removeBan
      summary: Lift a ban
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/BanTarget'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BanTarget'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such ban.}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /certificates:
    get:
      operationId: listCertificates
      summary: The certificates of all nodes and of their connected clients, and the rejected ones
      x-needs: describe
      parameters:
        - {name: name, in: query, description: Selects the clients' certificates by their name., schema: {type: string}}
        - {name: limit, in: query, description: The most items in `clients` and in `rejected`.,
          schema: {type: integer, minimum: 1, maximum: 10000, default: 100}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Certificates'}}}}
        default: *rejected
  /certificates/check:
    get:
      operationId: checkCertificate
      summary: Whether a client certificate would log in at this node, apart from a revocation of its name
      x-needs: describe
      parameters:
        - {name: name, in: query, required: true, description: The intended user., schema: {type: string}}
        - {name: der, in: query, required: true, description: The certificate's DER in base64., schema: {type: string}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: object, required: [warnings],
          properties: {warnings: {type: array, items: {type: string}}}}}}}
        '409': {$ref: '#/components/responses/Rejected', description: The node would reject the certificate.}
        default: *rejected
  /certificates/revoke:
    post:
      operationId: revokeCertificates
      summary: Revoke all client certificates of a name, and cancel its delayed messages
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RevokeCertificates'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/CertificatesRevoked'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /certificates/revoked:
    get:
      operationId: listRevokedNames
      summary: All names whose certificates are revoked
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/RevokedName'}}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /certificates/record:
    post:
      operationId: recordCertificate
      summary: Accept a new certificate although its name is revoked
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RecordCertificate'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/CertificateRecorded'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: Security is off.}
        default: *rejected
  /links:
    get:
      operationId: listLinks
      summary: All links
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/Link'}}}}}
        default: *rejected
  /links/show:
    get:
      operationId: getLink
      summary: A link
      x-needs: describe
      parameters: [{name: name, in: query, required: true, schema: {type: string}}]
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        default: *rejected
  /links/sites:
    get:
      operationId: listSites
      summary: The sites whose links report to this cluster, the worst first
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/SiteList'}}}}
        default: *rejected
  /links/add:
    post:
      operationId: addLink
      summary: Add a link
      description: Only a super user may change links. Unless `check` is false, the connection is tried first.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewLink'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '409': {$ref: '#/components/responses/Rejected', description: It exists.}
        default: *rejected
  /links/alter:
    post:
      operationId: alterLink
      summary: Change some options of a link
      description: Only a super user may change links.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkChange'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        default: *rejected
  /links/pause:
    post:
      operationId: pauseLink
      summary: Pause a link
      description: Only a super user may change links.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkName'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        default: *rejected
  /links/resume:
    post:
      operationId: resumeLink
      summary: Resume a link
      description: Only a super user may change links.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkName'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        default: *rejected
  /links/skip:
    post:
      operationId: skipLinkRecord
      summary: Pass the record at which a link is blocked, or delete set-aside messages
      description: Only a super user may change links.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkSkip'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        '409': {$ref: '#/components/responses/Rejected', description: 'It is not blocked at a record, or has set nothing of `topic` aside.'}
        default: *rejected
  /links/retry:
    post:
      operationId: retryLinkRecords
      summary: Send the messages that a link has set aside
      description: Only a super user may change links. The response does not wait for the remote.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkRetry'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Link'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        '409': {$ref: '#/components/responses/Rejected', description: It has set nothing of `topic` aside.}
        default: *rejected
  /links/rewind:
    post:
      operationId: rewindLink
      summary: Send the outbound records of an MQTT link again
      description: Only a super user may change links, or preview this. The response does not wait for the remote.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkRewind'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/LinkRewound'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        default: *rejected
  /links/remove:
    post:
      operationId: removeLink
      summary: Remove a link
      description: Only a super user may change links.
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/LinkName'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/LinkName'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: No such link.}
        default: *rejected
  /tier/status:
    get:
      operationId: listTierStatus
      summary: Every tiered partition
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: array, items: {$ref: '#/components/schemas/TierStatus'}}}}}
        default: *rejected
  /tier/restore:
    post:
      operationId: startTierRestore
      summary: Restore topics from the object store
      x-needs: alter
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/NewTierRestore'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TierRestore'}}}}
        default: *rejected
  /tier/restore/status:
    get:
      operationId: getTierRestore
      summary: This node's last restore
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/TierRestore'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: None has run since the node started.}
        default: *rejected
  /backups:
    get:
      operationId: listBackups
      summary: The schedule, the last job and this cluster's backups at mainstem.backup.url
      description: Each request lists the store, so poll it sparingly.
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Backups'}}}}
        default: *rejected
  /backup/start:
    post:
      operationId: startBackup
      summary: Start a backup with records into an object store
      x-needs: alter
      x-also-needs: a super user
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/StartBackup'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BackupJob'}}}}
        default: *rejected
  /restore/start:
    post:
      operationId: startRestore
      summary: Start to restore a backup from an object store
      x-needs: alter
      x-also-needs: a super user
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/RestoreFrom'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BackupJob'}}}}
        default: *rejected
  /backup/status:
    get:
      operationId: getBackupJob
      summary: This node's last backup to, or restore from, an object store
      x-needs: describe
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BackupJob'}}}}
        '404': {$ref: '#/components/responses/Rejected', description: None has run since the node started.}
        default: *rejected
  /backup/catalog:
    post:
      operationId: backUpCatalog
      summary: The cluster's metadata, for `mainstem backup`
      x-needs: alter
      x-also-needs: a super user
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/Catalog'}}}}
        default: *rejected
  /backup/records:
    post:
      operationId: backUpRecords
      summary: A page of an internal topic, for `mainstem backup`
      x-needs: alter
      x-also-needs: a super user
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/ReadBackup'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/BackupPage'}}}}
        default: *rejected
  /restore/catalog:
    post:
      operationId: restoreCatalog
      summary: Begin a restore, for `mainstem restore`
      description: The body may have 64 MiB.
      x-needs: alter
      x-also-needs: a super user
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/BeginRestore'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {$ref: '#/components/schemas/RestoreBegun'}}}}
        default: *rejected
  /restore/records:
    post:
      operationId: restoreRecords
      summary: Write records or finish, for `mainstem restore`
      description: The body may have 64 MiB.
      x-needs: alter
      x-also-needs: a super user
      requestBody: {required: true, content: {application/json: {schema: {$ref: '#/components/schemas/WriteBackup'}}}}
      responses:
        '200': {description: OK, content: {application/json: {schema: {type: 'null'}}}}
        default: *rejected

components:
  securitySchemes:
    basic: {type: http, scheme: basic, description: A user's name and password.}
    bearer: {type: http, scheme: bearer, bearerFormat: JWT}
    session: {type: apiKey, in: header, name: Authorization, description: '`Session TOKEN`, with a token from /login.'}
  parameters:
    limit: {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 10000, default: 100}}
    cursor: {name: cursor, in: query, schema: {type: string}, description: '`next` of the page before.'}
  requestBodies:
    Lookup:
      description: The parameters of this path's GET, each as a string.
      required: true
      content: {application/json: {schema: {type: object, additionalProperties: {type: string}}}}
  responses:
    Rejected:
      description: |
        | Status | Cause |
        |---|---|
        | 400 | An invalid parameter, body or record |
        | 401 | Missing, wrong or lapsed credentials |
        | 403 | A missing right, a ban, or a browser's request from another site |
        | 404 | No such route or resource |
        | 405, 415 | Another method; a body that is not `application/json` |
        | 408, 413 | A body that takes over 60 s; one that is too large, or has too many values |
        | 409 | A conflict with the present state, security is off, or the node is only a controller |
        | 429 | A limit is reached |
        | 500 | An internal error |
        | 503 | Try again. While the node starts, the body is the plain text `starting: STEP` |
      content:
        application/json: {schema: {$ref: '#/components/schemas/Error'}}
        text/plain: {schema: {type: string}}
  schemas:
    Error:
      type: object
      required: [error]
      properties:
        error: {type: string}
        index: {type: integer, description: 'The item of the request''s list that is at fault, from 0.'}
    Empty: {type: object, additionalProperties: false}
    Named: {type: object, additionalProperties: false, required: [name], properties: {name: {type: string}}}
    OfClient: {type: object, additionalProperties: false, required: [client_id], properties: {client_id: {type: string}}}
    OfTopic: {type: object, additionalProperties: false, required: [topic], properties: {topic: {type: string}}}
    OfFilter: {type: object, additionalProperties: false, required: [filter], properties: {filter: {type: string}}}
    OfTrace: {type: object, additionalProperties: false, required: [id], properties: {id: {type: string}}}
    Binary:
      description: Bytes, as UTF-8 text or in standard base64 with padding.
      oneOf:
        - {type: object, required: [text], properties: {text: {type: string}}}
        - {type: object, required: [base64], properties: {base64: {type: string, contentEncoding: base64}}}
    Qos: {type: integer, enum: [0, 1, 2]}
    Pair: {type: array, prefixItems: [{type: string}, {type: string}], minItems: 2, maxItems: 2}
    Unreachable:
      description: A node whose items are missing.
      type: object
      required: [node, error]
      properties: {node: {type: integer}, error: {type: string}}
    Page:
      type: object
      required: [next, unreachable]
      properties:
        next: {type: [string, 'null'], description: The cursor of the next page; null on the last.}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}

    ApiRoute:
      type: object
      required: [method, path, needs]
      properties: {method: {type: string, enum: [GET, POST]}, path: {type: string},
        needs: {type: [string, 'null'], enum: [describe, alter, write, null]}}
    Info: {type: object, required: [security], properties: {security: {type: boolean},
      client_security: {type: boolean, description: 'Only in the demo, which has users and ACLs but no login here.'}}}
    Login:
      type: object
      required: [token, principal, expires_at_ms, may_alter]
      properties: {token: {type: string}, principal: {type: string}, expires_at_ms: {type: integer},
        may_alter: {type: boolean}}
    Status:
      type: object
      required: [version, pid, node_id, roles, cluster_id, ready, not_ready_because, data_dir, flush, listeners, topics,
        user_topics, user_partitions, partitions, failed_shards, degraded, metadata]
      properties: {version: {type: string}, pid: {type: integer}, node_id: {type: integer},
        roles: {type: array, items: {type: string, enum: [broker, controller, gateway]}}, cluster_id: {type: string},
        ready: {type: boolean}, not_ready_because: {type: array, items: {type: string}}, data_dir: {type: string},
        flush: {type: string}, listeners: {$ref: '#/components/schemas/Listeners'}, topics: {type: integer},
        user_topics: {type: integer, description: Without internal topics.}, user_partitions: {type: integer},
        partitions: {type: integer}, failed_shards: {type: array, items: {$ref: '#/components/schemas/FailedShard'}},
        degraded: {type: array, items: {type: string}}, metadata: {$ref: '#/components/schemas/MetadataHealth'},
        advisories: {type: array, items: {$ref: '#/components/schemas/Advisory'}}}
    Advisory:
      description: A finding about this node that stalls no rolling change.
      type: object
      required: [severity, text]
      properties: {severity: {type: string, enum: [degraded, note]}, text: {type: string}}
    Listeners:
      type: object
      required: [kafka, kafka_advertised, mqtt, mqtt_ws, mqtt_tls, mqtt_wss, admin, cluster, kafka_named]
      properties: {kafka: {type: [string, 'null']}, kafka_advertised: {type: [string, 'null']},
        mqtt: {type: [string, 'null']}, mqtt_ws: {type: [string, 'null']}, mqtt_tls: {type: [string, 'null']},
        mqtt_wss: {type: [string, 'null']}, admin: {type: [string, 'null']}, cluster: {type: [string, 'null']},
        kafka_named: {type: object, additionalProperties: {$ref: '#/components/schemas/NamedListener'}},
        mqtt_named: {type: object, additionalProperties: {$ref: '#/components/schemas/NamedMqttListener'}}}
    NamedMqttListener:
      type: object
      required: [address, transport]
      properties: {address: {type: string}, transport: {type: string, enum: [tcp, ws, tls, wss]}}
    NamedListener:
      type: object
      required: [address, advertised]
      properties: {address: {type: string}, advertised: {type: string}}
    FailedShard: {type: object, required: [shard, reason], properties: {shard: {type: integer}, reason: {type: string}}}
    MetadataHealth:
      type: object
      description: '`leader` is whether this node leads the metadata quorum.'
      required: [leader, term, applied, committed]
      properties: {leader: {type: boolean}, term: {type: integer}, applied: {type: integer},
        committed: {type: integer}}
    ClusterStatus:
      type: object
      required: [cluster_id, node_id, feature_level, leader, term, applied, voters, nodes, brokers, fenced, draining,
        decommissioning, gateways, live_gateways, reassigning, partitions, leaderless, under_replicated,
        under_replicated_here, under_min_isr, feature_level_held_by]
      properties: {cluster_id: {type: string}, node_id: {type: integer}, feature_level: {type: integer},
        leader: {type: [integer, 'null']}, term: {type: integer}, applied: {type: integer},
        voters: {$ref: '#/components/schemas/NodeIds'}, nodes: {$ref: '#/components/schemas/NodeIds'},
        brokers: {$ref: '#/components/schemas/NodeIds'}, fenced: {$ref: '#/components/schemas/NodeIds'},
        draining: {$ref: '#/components/schemas/NodeIds'}, decommissioning: {$ref: '#/components/schemas/NodeIds'},
        gateways: {$ref: '#/components/schemas/NodeIds'}, live_gateways: {$ref: '#/components/schemas/NodeIds'},
        reassigning: {type: integer}, partitions: {type: integer}, leaderless: {type: integer},
        under_replicated: {type: integer}, under_replicated_here: {type: integer}, under_min_isr: {type: integer},
        feature_level_held_by: {$ref: '#/components/schemas/NodeIds'}}
    NodeIds: {type: array, items: {type: integer}}
    Node:
      description: '`leads` is about the metadata quorum, and `leaders` counts partitions. A `fenced` node is offline.'
      type: object
      required: [node, address, leads, voter, controller, matched, broker, gateway, incarnation, fenced, draining,
        decommissioning, rack, leaders, open_segments, sealed_segments, sealed_bytes]
      properties: {node: {type: integer}, address: {type: [string, 'null']}, leads: {type: boolean},
        voter: {type: boolean}, controller: {type: boolean}, matched: {type: [integer, 'null']},
        broker: {type: boolean}, gateway: {type: boolean}, incarnation: {type: [integer, 'null']},
        fenced: {type: [boolean, 'null']}, draining: {type: [boolean, 'null']},
        decommissioning: {type: [boolean, 'null']}, rack: {type: [string, 'null']}, leaders: {type: [integer, 'null']},
        open_segments: {type: [integer, 'null']}, sealed_segments: {type: [integer, 'null']},
        sealed_bytes: {type: [integer, 'null']}}
    Drain:
      type: object
      additionalProperties: false
      required: [node]
      properties: {node: {type: integer}, cancel: {type: boolean}}
    RemoveNode:
      description: '`force` gives up the records that only an offline node has.'
      type: object
      additionalProperties: false
      required: [node]
      properties: {node: {type: integer}, force: {type: boolean}, validate_only: {type: boolean}}
    DrainStatus:
      type: object
      required: [node, state, broker, fenced, leaders, open_segments, sealed_segments, sealed_bytes, mqtt_clients,
        offline, under_replicated]
      properties: {node: {type: integer}, state: {type: string, enum: [active, draining, drained, removed]},
        broker: {type: boolean}, fenced: {type: boolean}, leaders: {type: integer}, open_segments: {type: integer},
        sealed_segments: {type: integer}, sealed_bytes: {type: integer}, mqtt_clients: {type: [integer, 'null']},
        offline: {$ref: '#/components/schemas/NodeIds'}, under_replicated: {type: integer}}
    ReadDebugFile:
      type: object
      additionalProperties: false
      required: [node, file]
      properties: {node: {type: integer},
        file: {type: string, enum: [version, config, status, cluster, warnings, metrics, metadata]}}
    DebugFile:
      description: A file that is `truncated` lacks its last lines.
      type: object
      required: [text, truncated]
      properties: {text: {type: string}, truncated: {type: boolean}}
    TrafficReports:
      type: object
      required: [items, unreachable]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/NodeTraffic'}},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}}
    NodeTraffic:
      type: object
      required: [node, time_ms, kafka, mqtt]
      properties: {node: {type: integer}, time_ms: {type: integer}, kafka: {$ref: '#/components/schemas/Traffic'},
        mqtt: {$ref: '#/components/schemas/Traffic'}}
    Traffic:
      description: '`connections` are open now; the others count from the node''s start.'
      type: object
      required: [connections, records_in, records_out, bytes_in, bytes_out]
      properties: {connections: {type: integer}, records_in: {type: integer}, records_out: {type: integer},
        bytes_in: {type: integer}, bytes_out: {type: integer}}
    Rates:
      description: Bytes are those of record batches, and of payloads for MQTT subscribers.
      type: object
      required: [per_second, unreachable]
      properties:
        per_second:
          type: object
          required: [records_in, bytes_in, records_out, bytes_out]
          properties: {records_in: {type: number}, bytes_in: {type: number}, records_out: {type: number},
            bytes_out: {type: number}}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    MessageCount:
      description: Unless it is `complete`, `messages` is a lower bound.
      type: object
      required: [messages, complete]
      properties: {messages: {type: integer}, complete: {type: boolean}}
    Fleet:
      description: >-
        `online` and `offline` count sessions now, without those of `unreachable` nodes. `waiting` is null until every
        node that answers has counted once. `dormant` counts those `offline` sessions that had been offline for over
        7 days at that count, and `waiting` leaves them out.
      type: object
      required: [online, offline, dormant, waiting, unreachable]
      properties:
        online: {type: integer}
        offline: {type: integer}
        dormant: {type: integer}
        waiting: {oneOf: [{$ref: '#/components/schemas/FleetWaiting'}, {type: 'null'}]}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    RebalanceStep:
      description: '`run` is a random number that all steps of one rebalance share. `disconnect` needs it.'
      type: object
      additionalProperties: false
      properties:
        run: {type: [integer, 'null'], minimum: 0, maximum: 4294967295}
        disconnect: {oneOf: [{$ref: '#/components/schemas/MoveClients'}, {type: 'null'}]}
    MoveClients:
      description: >-
        `node` disconnects one client for each entry of `to`, and refers it to that node. It takes only clients that have
        connected by `connected_by_ms`, and only as many as `mqtt.drain.clients.per.second` allows in half a second.
      type: object
      additionalProperties: false
      required: [node, connected_by_ms, to]
      properties:
        node: {type: integer}
        connected_by_ms: {type: integer}
        to: {type: array, maxItems: 10000, items: {type: integer}}
    ClientCounts:
      description: '`moved` counts the clients of this step. `unreachable` also lists the nodes that are not ready.'
      type: object
      required: [time_ms, moved, nodes, unreachable]
      properties:
        time_ms: {type: integer}
        moved: {type: integer}
        nodes: {type: array, items: {$ref: '#/components/schemas/NodeClients'}}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    NodeClients:
      type: object
      required: [node, gateway, clients]
      properties: {node: {type: integer}, gateway: {type: boolean}, clients: {type: integer}}
    FleetWaiting:
      description: >-
        The offline `devices` for which messages wait, and those `messages`. Nodes count in the background, and the oldest
        count began `age_ms` ago. Unless it is `complete`, both numbers are lower bounds.
      type: object
      required: [devices, messages, complete, age_ms]
      properties: {devices: {type: integer}, messages: {type: integer}, complete: {type: boolean}, age_ms: {type: integer}}
    ListedDevice:
      description: >-
        `waiting` counts the `Backlog`, and for an offline device also `in_flight`, which is sent again. It is null until
        the whole cluster is upgraded. `last_disconnect` is null unless the session's node remembers one.
      type: object
      allOf: [{$ref: '#/components/schemas/Session'}]
      required: [waiting, last_disconnect, trouble]
      properties:
        trouble: {oneOf: [{$ref: '#/components/schemas/DeviceVerdict'}, {type: 'null'}], description: Null unless the device is in trouble.}
        waiting: {oneOf: [{$ref: '#/components/schemas/MessageCount'}, {type: 'null'}]}
        last_disconnect: {oneOf: [{$ref: '#/components/schemas/LastDisconnect'}, {type: 'null'}]}
    DevicePage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/ListedDevice'}}}
    Device:
      description: >-
        `counters` are those of the present connection. `backlog` and `rights` are null without a session, and `rights`
        also without security.
      type: object
      required: [client_id, session, counters, last_disconnect, backlog, shared, rights, login_rights, by_service, has_presence, unreachable,
        window, last_published_ms, verdict, subscriptions, disconnects, last_rejection]
      properties:
        verdict: {description: Null if no node knows the client id., oneOf: [{$ref: '#/components/schemas/DeviceVerdict'}, {type: 'null'}]}
        subscriptions: {type: array, maxItems: 1000, items: {$ref: '#/components/schemas/GrantedSubscription'}}
        disconnects: {description: Newest first., type: array, items: {$ref: '#/components/schemas/ConnectionEnd'}}
        last_rejection: {oneOf: [{$ref: '#/components/schemas/RejectedConnect'}, {type: 'null'}]}
        client_id: {type: string}
        session: {oneOf: [{$ref: '#/components/schemas/Session'}, {type: 'null'}]}
        counters: {oneOf: [{$ref: '#/components/schemas/Counters'}, {type: 'null'}]}
        window: {type: [integer, 'null'], description: The number of QoS 1 and 2 messages that may be in flight to the client
          at present. Null while it is offline.}
        last_published_ms: {type: [integer, 'null'], description: The time of the last accepted publish on any connection. Null if no
          node remembers one.}
        last_disconnect: {oneOf: [{$ref: '#/components/schemas/LastDisconnect'}, {type: 'null'}]}
        backlog: {oneOf: [{$ref: '#/components/schemas/Backlog'}, {type: 'null'}]}
        shared: {type: array, maxItems: 51, items: {$ref: '#/components/schemas/SharedSubscription'}}
        rights: {oneOf: [{$ref: '#/components/schemas/Rights'}, {type: 'null'}]}
        login_rights: {oneOf: [{$ref: '#/components/schemas/LoginRights'}, {type: 'null'}]}
        by_service: {type: boolean, description: Whether the login service has admitted the session's last login.}
        has_presence: {type: boolean, description: Whether the cluster has mqtt.presence.}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    Presence:
      description: >-
        `keepalive`, `clean_start`, `expiry_interval` and `session_present` are those of `connected`, and
        `disconnected_at` and `reason` those of `disconnected`. Times are milliseconds.
      type: object
      required: [event, node, seq, ts, clientid, username, ipaddress, proto_ver, connected_at]
      properties: {event: {type: string, enum: [connected, disconnected]}, node: {type: integer}, seq: {type: integer},
        ts: {type: integer}, clientid: {type: string}, username: {type: [string, 'null']}, ipaddress: {type: string},
        proto_ver: {type: integer}, connected_at: {type: integer}, keepalive: {type: integer},
        clean_start: {type: boolean}, expiry_interval: {type: integer}, session_present: {type: boolean},
        sockport: {type: integer}, protocol: {type: string}, proto_name: {type: string},
        disconnected_at: {type: integer}, reason: {type: string}}
    Counters:
      description: In is what the client has published. Bytes are those of payloads.
      type: object
      required: [messages_in, bytes_in, messages_out, bytes_out]
      properties: {messages_in: {type: integer}, bytes_in: {type: integer}, messages_out: {type: integer},
        bytes_out: {type: integer}}
    Trouble: {type: string, enum: [lost, rejected, flapping, shared_id, withheld, throttled, failing]}
    DeviceVerdict:
      description: '`text` is one sentence, whose wording may change. `at_ms` is the time of the event behind the verdict.'
      type: object
      required: [state, at_ms, text]
      properties: {state: {type: string, enum: [online, offline, lost, rejected, flapping, shared_id, withheld, throttled, failing,
          silent]},
        at_ms: {type: [integer, 'null']}, text: {type: string}}
    GrantedSubscription:
      description: The effect of the present ACLs on a subscription. `narrowed_to` is empty unless the caller may see all of it.
      type: object
      required: [filter, qos, grant, narrowed_to]
      properties: {filter: {type: string}, qos: {$ref: '#/components/schemas/Qos'},
        grant: {type: string, enum: [allowed, narrowed, partly_denied, denied]}, narrowed_to: {type: array, items: {type: string}}}
    ConnectionEnd:
      type: object
      required: [at_ms, node, reason, host]
      properties: {at_ms: {type: integer}, node: {type: integer}, reason: {type: string}, host: {type: [string, 'null']}}
    RejectedConnect:
      description: '`reason` is the label of a failed login in the audit log, or the reason string of the CONNACK. `user` is only claimed.'
      type: object
      required: [at_ms, node, reason, host, user]
      properties: {at_ms: {type: integer}, node: {type: integer}, reason: {type: string}, host: {type: string},
        user: {type: [string, 'null']}}
    TroubledDevice:
      type: object
      required: [client_id, has_session, verdict]
      properties: {client_id: {type: string}, has_session: {type: boolean}, verdict: {$ref: '#/components/schemas/DeviceVerdict'}}
    TroubledPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items, evicted, covered_seconds]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/TroubledDevice'}},
        covered_seconds: {$ref: '#/components/schemas/CoveredSeconds'},
        evicted: {type: boolean, description: 'A node has evicted older entries, so devices may be missing.'}}
    CoveredSeconds:
      description: The time for which all lost devices are known, or null for the whole 7 days. A restart can shorten it.
      type: [integer, 'null']
    TroubleSummary:
      description: A count that is not `complete` is a lower bound.
      type: object
      required: [counts, waves, covered_seconds, unreachable]
      properties:
        covered_seconds: {$ref: '#/components/schemas/CoveredSeconds'}
        counts: {type: array, items: {type: object, required: [state, devices, complete],
          properties: {state: {$ref: '#/components/schemas/Trouble'}, devices: {type: integer}, complete: {type: boolean}}}}
        waves: {type: array, items: {type: object, required: [kind, count, text],
          properties: {kind: {type: string, enum: [losses, failed_logins, takeovers]}, count: {type: integer}, text: {type: string}}}}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    LastDisconnect:
      description: '`reason` is that of `mainstem_mqtt_disconnects_total`.'
      type: object
      required: [at_ms, node, reason, counters]
      properties: {at_ms: {type: integer}, node: {type: integer}, reason: {type: string},
        counters: {$ref: '#/components/schemas/Counters'}}
    Backlog:
      description: >-
        Unsent messages of QoS 1 and 2, for subscriptions that are neither shared nor replays. Unless it is `complete`,
        more may wait. `oldest` leaves out what the caller may not read.
      type: object
      required: [messages, payload_bytes, complete, oldest]
      properties: {messages: {type: integer}, payload_bytes: {type: integer}, complete: {type: boolean},
        oldest: {type: array, maxItems: 20, items: {$ref: '#/components/schemas/Waiting'}}}
    Waiting:
      description: '`payload` has the first 256 bytes.'
      type: object
      required: [topic, qos, timestamp_ms, payload, payload_bytes, kafka_topic, partition, offset]
      properties: {topic: {type: string}, qos: {$ref: '#/components/schemas/Qos'}, timestamp_ms: {type: integer},
        payload: {$ref: '#/components/schemas/Binary'}, payload_bytes: {type: integer}, kafka_topic: {type: string},
        partition: {type: integer}, offset: {type: integer}}
    Rights:
      description: The ACLs of a user, of its roles and of `User:*`. None binds a super user.
      type: object
      required: [principal, super_user, allow_without_acl, roles, acl_count, acls]
      properties: {principal: {type: string}, super_user: {type: boolean}, allow_without_acl: {type: boolean},
        roles: {type: array, items: {type: string}}, acl_count: {type: integer},
        acls: {type: array, maxItems: 200, items: {$ref: '#/components/schemas/Rule'}}}
    UsageReports:
      type: object
      required: [items, unreachable]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/NodeUsage'}},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}}
    HistoryReports:
      type: object
      description: A sum of the samples before `complete_since_ms` may lack a node that has restarted or left, or that is unreachable.
      required: [items, unreachable, complete_since_ms]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/NodeSample'}}, complete_since_ms: {type: integer},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}}
    NodeSample:
      description: '`cpu_seconds`, `dropped_messages` and `failed_logins` count from the node''s start.'
      type: object
      allOf: [{$ref: '#/components/schemas/NodeTraffic'}]
      required: [cpu_seconds, memory_bytes, disk_size_bytes, disk_available_bytes, dropped_messages, failed_logins]
      properties: {cpu_seconds: {type: number}, memory_bytes: {type: integer}, disk_size_bytes: {type: integer},
        disk_available_bytes: {type: integer}, dropped_messages: {type: integer}, failed_logins: {type: integer}}
    NodeUsage:
      description: '`cpu_percent` is of about the last minute, and 100 for one core.'
      type: object
      allOf: [{$ref: '#/components/schemas/NodeSample'}]
      required: [version, cpu_percent]
      properties: {version: {type: string}, cpu_percent: {type: number},
        memory: {type: array, items: {$ref: '#/components/schemas/MemoryUse'}}}
    MemoryUse:
      description: One share of the node's budget of memory.
      type: object
      required: [kind, used_bytes, share_bytes]
      properties: {kind: {type: string}, used_bytes: {type: integer}, share_bytes: {type: integer}}
    Health:
      type: object
      required: [verdict, reasons]
      properties: {verdict: {type: string, enum: [healthy, degraded, impaired]},
        reasons: {type: array, items: {type: string}}, notes: {type: array, items: {type: string}},
        attention: {type: array, items: {$ref: '#/components/schemas/Attention'}}}
    Attention:
      description: >-
        One of the `reasons` or `notes`, with what it concerns. `subject` is the name of a link or the id of a node, and
        null for other kinds. `node` is the node that is concerned or that reports. A `note` does not change the verdict.
      type: object
      required: [kind, subject, severity, node, text]
      properties: {kind: {type: string, enum: [link, backup, clock, partitions, metadata, node]},
        subject: {type: [string, 'null']}, severity: {type: string, enum: [impaired, degraded, note]},
        node: {type: [integer, 'null']}, text: {type: string},
        advisory: {type: boolean, description: True if a rolling change may go on despite the finding. Otherwise absent.}}
    Certificates:
      description: >-
        `nodes` and `clients` are in the order of their expiry, and `rejected` is newest first. `truncated` says whether
        the limit has cut a list short.
      type: object
      required: [nodes, clients, rejected, truncated, unreachable]
      properties: {nodes: {type: array, items: {$ref: '#/components/schemas/Certificate'}},
        clients: {type: array, items: {$ref: '#/components/schemas/Certificate'}},
        rejected: {type: array, items: {$ref: '#/components/schemas/RejectedCertificate'}}, truncated: {type: boolean},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}}
    Certificate:
      description: >-
        `name` is a client's user, or else the subject. `serial` is hexadecimal. Only a node's own certificate has `der`, in
        base64, and a rejected one has no `node`.
      type: object
      required: [name, serial, not_before_ms, not_after_ms]
      properties: {name: {type: string}, serial: {type: string}, not_before_ms: {type: integer}, not_after_ms: {type: integer},
        node: {type: integer}, der: {type: string}}
    RejectedCertificate:
      description: A client certificate that a handshake has rejected. Anyone can put any name into such a certificate.
      type: object
      required: [unverified, reason, host, time_ms, count, node]
      properties: {unverified: {$ref: '#/components/schemas/Certificate'}, reason: {type: string}, host: {type: string},
        time_ms: {type: integer}, count: {type: integer}, node: {type: integer}}
    DenialReports:
      type: object
      description: In `failed_logins`, `operation` is the login method and `resource` is the reason.
      required: [items, failed_logins, narrowed_subscriptions, rejected_certificates, unreachable]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Denial'}},
        failed_logins: {type: array, items: {$ref: '#/components/schemas/Denial'}},
        narrowed_subscriptions: {type: array, items: {$ref: '#/components/schemas/Denial'}},
        rejected_certificates: {type: array, maxItems: 100, items: {$ref: '#/components/schemas/RejectedCertificate'}},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}}
    Denial:
      description: A denied operation with its repeats. `resource` is as in the audit log, such as `topic orders` or `mqtt:a/b`.
      type: object
      required: [time_ms, node, principal, host, client_id, protocol, operation, resource, count]
      properties: {time_ms: {type: integer}, node: {type: integer}, principal: {type: string}, host: {type: string},
        client_id: {type: string}, protocol: {type: string, enum: [kafka, mqtt, admin]}, operation: {type: string},
        resource: {type: string}, count: {type: integer}}

    Topic:
      description: >-
        `records` counts offsets, with transaction markers and compacted records; it is null if a leader has not
        answered, as is `size_bytes`, which is one copy on brokers. `sealed_bytes` leaves out the active segments.
        `tiered_bytes` is null if the topic is not tiered.
      type: object
      required: [name, id, internal, partitions, replication_factor, leaderless, under_replicated, records,
        size_bytes, sealed_bytes, tiered_bytes]
      properties: {name: {type: string}, id: {type: string}, internal: {type: boolean}, partitions: {type: integer},
        replication_factor: {type: integer}, leaderless: {type: integer}, under_replicated: {type: integer},
        records: {type: [integer, 'null']}, sealed_bytes: {type: integer}, tiered_bytes: {type: [integer, 'null']},
        size_bytes: {type: [integer, 'null']},
        per_second: {description: 'Only with `rates`: as in `Rates`, or null if a node has not answered.',
          type: [object, 'null'], required: [records_in, bytes_in, records_out, bytes_out],
          properties: {records_in: {type: number}, bytes_in: {type: number}, records_out: {type: number},
            bytes_out: {type: number}}}}
    TopicPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Topic'}}}
    TopicDetails:
      description: >-
        `configs` is null without DescribeConfigs on the topic. `disk_share_percent` is null unless the topic shares that
        much of a disk with other topics that MQTT created, and loses its oldest records when they exceed it.
      type: object
      allOf: [{$ref: '#/components/schemas/Topic'}]
      required: [configs, disk_share_percent]
      properties: {configs: {type: [array, 'null'], items: {$ref: '#/components/schemas/Config'}},
        disk_share_percent: {type: [integer, 'null']}}
    Config:
      description: '`display` is the value with a unit, such as `7d`, `10GB` or `unlimited`, or null if no unit fits.'
      type: object
      required: [name, value, display, read_only, source, doc]
      properties: {name: {type: string}, value: {type: [string, 'null']}, display: {type: [string, 'null']},
        read_only: {type: boolean},
        overrides: {description: 'In the configs of all nodes, the nodes that have a value of their own instead. Absent if there is none.',
          type: array, items: {type: object, required: [node, display], properties: {node: {type: integer}, display: {type: string}}}},
        source: {type: string, enum: [topic, group, broker, cluster, file, default]}, doc: {type: string}}
    AlterTopic:
      description: Sizes and durations may have units. A key in `unset` inherits its value again.
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, set: {type: object, additionalProperties: {type: string}},
        unset: {type: array, items: {type: string}}, dry_run: {type: boolean}}
    AlterBrokers:
      description: As for a topic. Without `node` it changes the default of all nodes.
      type: object
      additionalProperties: false
      properties: {node: {type: [integer, 'null']}, set: {type: object, additionalProperties: {type: string}},
        unset: {type: array, items: {type: string}}, dry_run: {type: boolean}}
    ConfigsAltered:
      description: '`configs` are those of the request, as they are now. `warnings` say which records the new values delete. `notes` name each unset retention that keeps its value, or that does not get the default, and each node that keeps its own value.'
      type: object
      required: [dry_run, configs, warnings]
      properties: {dry_run: {type: boolean}, configs: {type: array, items: {$ref: '#/components/schemas/Config'}},
        warnings: {type: array, items: {type: string}}, notes: {type: array, items: {type: string}}}
    GrowTopic:
      type: object
      additionalProperties: false
      required: [name, partitions]
      properties: {name: {type: string}, partitions: {type: integer, minimum: 1}}
    Reassign:
      description: Without `partition`, every partition of the topic.
      type: object
      additionalProperties: false
      required: [name, to]
      properties: {name: {type: string}, partition: {type: [integer, 'null'], minimum: 0},
        to: {$ref: '#/components/schemas/Destination'}, dry_run: {type: boolean}}
    Destination:
      description: The first of `replicas` is the preferred leader. `previous` cancels the reassignments in progress.
      oneOf:
        - {type: string, enum: [previous]}
        - {type: object, additionalProperties: false, required: [replicas], properties: {replicas: {$ref: '#/components/schemas/NodeIds'}}}
        - {type: object, additionalProperties: false, required: [replication_factor], properties: {replication_factor: {type: integer, minimum: 1}}}
    Reassigned:
      type: object
      required: [name, dry_run, partitions]
      properties: {name: {type: string}, dry_run: {type: boolean},
        partitions: {type: array, items: {$ref: '#/components/schemas/Move'}}}
    Move:
      type: object
      required: [partition, previous, replicas]
      properties: {partition: {type: integer}, previous: {$ref: '#/components/schemas/NodeIds'},
        replicas: {$ref: '#/components/schemas/NodeIds'}}
    MovePage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Move'}}}
    DeleteRecords:
      description: >-
        `before` is the first record that stays. An offset beyond the end of a partition is rejected. To delete no more than
        a dry run has shown, give its `start_offset` of each partition in `at_most`; other partitions then lose nothing.
      type: object
      additionalProperties: false
      required: [topic, before]
      properties: {topic: {type: string}, partition: {type: [integer, 'null'], minimum: 0},
        before: {$ref: '#/components/schemas/Origin'}, at_most: {type: object, additionalProperties: {type: integer}},
        dry_run: {type: boolean}}
    RecordsDeleted:
      type: object
      required: [topic, dry_run, partitions]
      properties: {topic: {type: string}, dry_run: {type: boolean},
        partitions: {type: array, items: {$ref: '#/components/schemas/TrimmedPartition'}}}
    TrimmedPartition:
      description: '`records` counts the deleted offsets, with transaction markers and compacted records.'
      type: object
      required: [partition, start_offset, records]
      properties: {partition: {type: integer}, start_offset: {type: integer}, records: {type: integer}}
    Elect:
      description: >-
        Without `topic`, every partition. `unclean` gives partitions without a leader any live replica, and loses the
        records that only offline brokers hold.
      type: object
      additionalProperties: false
      properties: {topic: {type: [string, 'null']}, partition: {type: [integer, 'null'], minimum: 0}, unclean: {type: boolean}}
    Elected:
      description: Partitions that needed no election are left out. Each failure names its partition.
      type: object
      required: [elected, failures]
      properties: {elected: {type: integer}, failures: {type: array, items: {type: string}}}
    OpenTransaction:
      description: '`node` is its coordinator, which aborts it `timeout_ms` after `started_ms`.'
      type: object
      required: [id, node, state, producer_id, started_ms, timeout_ms, topics]
      properties: {id: {type: string}, node: {type: integer}, state: {type: string}, producer_id: {type: integer},
        started_ms: {type: integer}, timeout_ms: {type: integer}, topics: {type: array, items: {type: string}}}
    TransactionPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/OpenTransaction'}}}
    DeleteGroup:
      type: object
      additionalProperties: false
      required: [id]
      properties: {id: {type: string}, dry_run: {type: boolean}}
    DeleteOffsets:
      type: object
      additionalProperties: false
      required: [id, topic]
      properties: {id: {type: string}, topic: {type: string}, partition: {type: [integer, 'null'], minimum: 0},
        dry_run: {type: boolean}}
    OffsetsDeleted:
      description: '`offsets` omits the topics that the caller may not describe.'
      type: object
      required: [id, dry_run, offsets]
      properties: {id: {type: string}, dry_run: {type: boolean},
        offsets: {type: array, items: {$ref: '#/components/schemas/DeletedOffset'}}}
    DeletedOffset:
      type: object
      required: [topic, partition, offset]
      properties: {topic: {type: string}, partition: {type: integer}, offset: {type: integer}}
    NewTopic:
      description: What is absent has the broker's default. Sizes and durations in `configs` may have units.
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, partitions: {type: [integer, 'null'], minimum: 1},
        replication_factor: {type: [integer, 'null'], minimum: 1},
        configs: {type: object, additionalProperties: {type: string}}}
    Partition:
      description: '`end_offset` is the high watermark, or null if the leader has not answered.'
      type: object
      required: [partition, leader, replicas, isr, start_offset, end_offset, segments, size_bytes, sealed_bytes,
        tiered_bytes]
      properties: {partition: {type: integer}, leader: {type: [integer, 'null']},
        replicas: {$ref: '#/components/schemas/NodeIds'}, isr: {$ref: '#/components/schemas/NodeIds'},
        start_offset: {type: integer}, end_offset: {type: [integer, 'null']}, segments: {type: integer},
        sealed_bytes: {type: integer}, tiered_bytes: {type: [integer, 'null']},
        size_bytes: {type: [integer, 'null']}}
    PartitionPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Partition'}}}
    Segment:
      description: >-
        The item in state `tiered` stands for all history that only the object store has. `end_offset` and `bytes` are
        null until a segment is sealed, and `leader` from then on.
      type: object
      required: [state, base_offset, end_offset, epoch, leader, bytes, max_timestamp_ms, copies, in_store]
      properties: {state: {type: string, enum: [active, sealing, sealed, tiered]}, base_offset: {type: integer},
        end_offset: {type: [integer, 'null']}, epoch: {type: [integer, 'null']}, leader: {type: [integer, 'null']},
        bytes: {type: [integer, 'null']}, max_timestamp_ms: {type: [integer, 'null']},
        copies: {type: array, items: {$ref: '#/components/schemas/Replica'}}, in_store: {type: boolean}}
    Replica:
      type: object
      required: [node, complete, live]
      properties: {node: {type: integer}, complete: {type: boolean}, live: {type: boolean}}
    SegmentPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Segment'}}}

    RecordPage:
      description: Records in offset order within a partition, and merged by timestamp.
      allOf: [{$ref: '#/components/schemas/Scanned'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Record'}},
        rows: {type: array, items: {$ref: '#/components/schemas/RecordRow'}, description: 'With a list of `parts`, the records. `items` is then empty.'}}
    RecordRow:
      description: >-
        The `parts` of a record, and the fields that the read asks for, as in a `Record`. A part is absent if it is null,
        or if the caller may not see it.
      type: object
      properties:
        position: {type: object, required: [topic, partition, offset, timestamp_ms],
          properties: {topic: {type: string}, partition: {type: integer}, offset: {type: integer}, timestamp_ms: {type: integer}}}
        mqtt_topic: {type: string}
        key: {$ref: '#/components/schemas/Binary'}
        value: {$ref: '#/components/schemas/Binary'}
        decoded: {$ref: '#/components/schemas/Decoded'}
        all_fields: {type: object, additionalProperties: {type: string}}
        fields_guessed: {type: boolean}
        fields: {type: array, items: {oneOf: [{$ref: '#/components/schemas/Excerpt'}, {type: 'null'}]}}
    SummaryPage:
      allOf: [{$ref: '#/components/schemas/Scanned'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Summary'}}}
    Summary:
      description: >-
        Some records of one name and step. `value` is the first 512 bytes of the one at `last_ms`. With `field`, there
        are `numbers` instead.
      type: object
      required: [name, time_ms, count, last_ms, value, decoded, numbers]
      properties: {name: {type: string}, time_ms: {type: integer}, count: {type: integer}, last_ms: {type: integer},
        value: {oneOf: [{$ref: '#/components/schemas/Excerpt'}, {type: 'null'}]},
        decoded: {oneOf: [{$ref: '#/components/schemas/Decoded'}, {type: 'null'}]},
        numbers: {oneOf: [{$ref: '#/components/schemas/Numbers'}, {type: 'null'}]}}
    Numbers:
      description: '`min`, `max` and `last` keep every digit of a 64-bit integer. `mean` is a double.'
      type: object
      required: [min, max, mean, last]
      properties: {min: {type: number}, max: {type: number}, mean: {type: number}, last: {type: number},
        guessed: {type: boolean, description: 'True if a number comes from Protobuf without a schema.'}}
    Decoded:
      description: A binary payload as the text of JSON. `protobuf_numbers` is a guess at Protobuf without a schema.
      type: object
      required: [encoding, json]
      properties: {encoding: {type: string, enum: [cbor, msgpack, protobuf, protobuf_numbers, avro, sparkplug, framed_json]},
        json: {$ref: '#/components/schemas/Excerpt'},
        fields_json: {$ref: '#/components/schemas/Excerpt',
          description: 'A record''s JSON with a Protobuf Struct as plain JSON and an Avro decimal as a number, if that differs from `json`.'}}
    Scanned:
      description: How far a read of records has come.
      type: object
      required: [next, more, tail, unavailable, scanned, remaining]
      properties:
        scanned: {type: integer, description: The offsets that this page has passed.}
        remaining: {type: integer, description: The offsets between `next` and the end.}
        next: {type: string, description: The cursor that goes on in the same direction.}
        more: {type: boolean, description: Whether `next` has more to read now.}
        tail: {type: string, description: The cursor that reads forward from the present end.}
        unavailable: {type: array, maxItems: 100, items: {$ref: '#/components/schemas/Unavailable'}}
        where: {$ref: '#/components/schemas/ConditionReport'}
    ConditionReport:
      description: Present if the read has a condition. No record has a field that all `tested` pages list as absent.
      type: object
      required: [tested, absent_fields]
      properties:
        tested: {type: boolean, description: Whether this page has tested any record against the condition.}
        absent_fields: {type: array, items: {type: string}, description: The condition's fields that no tested record has.}
    Unavailable:
      description: A partition that could not be read. `next` tries it again.
      type: object
      required: [topic, partition, error]
      properties: {topic: {type: string}, partition: {type: integer}, error: {type: string}}
    Record:
      description: >-
        `value` is null for a tombstone, `kafka` if the caller may read the record only by MQTT, and `mqtt` if
        subscribers do not get it. `timestamp_ms` is -1 if it has none.
      type: object
      required: [topic, partition, offset, timestamp_ms, source, value, kafka, mqtt]
      properties: {topic: {type: string}, partition: {type: integer}, offset: {type: integer},
        timestamp_ms: {type: integer}, source: {type: string, enum: [kafka, mqtt]},
        value: {oneOf: [{$ref: '#/components/schemas/Excerpt'}, {type: 'null'}]},
        kafka: {oneOf: [{$ref: '#/components/schemas/KafkaView'}, {type: 'null'}]},
        mqtt: {oneOf: [{$ref: '#/components/schemas/MqttView'}, {type: 'null'}]},
        decoded: {$ref: '#/components/schemas/Decoded'},
        all_fields: {type: object, additionalProperties: {type: string},
          description: 'The text of each field, by path. It is absent if the payload exceeds a limit. The paths of Protobuf without a schema begin with `guessed.`.'},
        fields_guessed: {type: boolean, description: 'True if the values in `fields` come from Protobuf without a schema.'},
        fields: {type: array, items: {oneOf: [{$ref: '#/components/schemas/Excerpt'}, {type: 'null'}]}}}
    Excerpt:
      description: Bytes or their start. `bytes` is the size of the whole.
      type: object
      allOf: [{$ref: '#/components/schemas/Binary'}]
      required: [bytes, truncated]
      properties: {bytes: {type: integer}, truncated: {type: boolean}}
    KafkaView:
      type: object
      required: [key, header_count, headers]
      properties: {key: {oneOf: [{$ref: '#/components/schemas/Excerpt'}, {type: 'null'}]},
        header_count: {type: integer},
        headers: {type: array, maxItems: 1000, items: {$ref: '#/components/schemas/Header'}}}
    Header:
      type: array
      prefixItems:
        - {$ref: '#/components/schemas/Excerpt'}
        - {oneOf: [{$ref: '#/components/schemas/Excerpt'}, {type: 'null'}]}
      minItems: 2
      maxItems: 2
    MqttView:
      type: object
      required: [topic, qos, retain, properties]
      properties: {topic: {type: string}, qos: {$ref: '#/components/schemas/Qos'}, retain: {type: boolean},
        properties: {$ref: '#/components/schemas/Properties'}}
    Produce:
      description: Without `partition`, Kafka's partitioner decides; records without a key all go to one partition.
      type: object
      additionalProperties: false
      required: [topic, records]
      properties: {topic: {type: string}, partition: {type: [integer, 'null'], minimum: 0},
        records: {type: array, minItems: 1, maxItems: 10000, items: {$ref: '#/components/schemas/NewRecord'}}}
    NewRecord:
      description: Without a value it is a tombstone.
      type: object
      additionalProperties: false
      properties: {key: {oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]},
        value: {oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]},
        headers: {type: array, maxItems: 1000, items: {$ref: '#/components/schemas/NewHeader'}}}
    NewHeader:
      type: array
      prefixItems:
        - {type: string}
        - {oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]}
      minItems: 2
      maxItems: 2
    Produced:
      description: '`records` has the order of the request. `created` is present if the topic did not exist before.'
      type: object
      required: [topic, records]
      properties: {topic: {type: string}, records: {type: array, items: {$ref: '#/components/schemas/Position'}},
        created: {type: boolean}}
    Position:
      type: object
      required: [partition, offset]
      properties: {partition: {type: integer}, offset: {type: integer}}

    Group:
      description: >-
        `node` is its coordinator, and `state` is Kafka's, such as `Empty` or `Stable`. `lag` is null without commits,
        or if a leader has not answered. It omits partitions without a commit; `uncommitted_partitions` counts
        them, if there are any. `lost` is the sum over its partitions. Unless that is 0, `lag_time` has no trend.
      type: object
      required: [id, node, state, group_type, protocol_type, members, lag, lost, lag_time, last_commit_ms]
      properties: {id: {type: string}, node: {type: integer}, state: {type: string},
        group_type: {type: string, enum: [classic, consumer, share]}, protocol_type: {type: string},
        members: {type: integer}, lag: {type: [integer, 'null']}, lost: {type: integer}, uncommitted_partitions: {type: integer},
        lag_time: {oneOf: [{$ref: '#/components/schemas/LagTime'}, {type: 'null'}]}, last_commit_ms: {type: [integer, 'null']}}
    LagTime:
      description: >-
        The age of the oldest unfinished record, by its arrival or its producer's timestamp. Unless it is `complete`, a partition could not be read
        or has an implausible timestamp, and `seconds` is a lower bound. `trend` is the change within two minutes. It is
        null for a single partition, and without two complete measurements. Like `lag`, it omits partitions without a commit.
      type: object
      required: [seconds, complete, trend]
      properties: {seconds: {type: integer}, complete: {type: boolean},
        trend: {type: [string, 'null'], enum: [growing, steady, shrinking, null]}}
    SharedSubscription:
      description: >-
        `waiting` counts unsent and unacknowledged messages in up to 4 MiB of the log; those of QoS 0 only while a member is
        online. `node` is the coordinator. It and the members are null if the coordinator has not answered. `lost` counts the
        offsets that were deleted unfinished, whether or not they held a matching message. Unless it is 0, `lag_time` has no trend.
      type: object
      required: [filter, node, online_members, offline_members, waiting, lost, lag_time]
      properties: {filter: {type: string}, node: {type: [integer, 'null']}, online_members: {type: [integer, 'null']},
        offline_members: {type: [integer, 'null']}, waiting: {$ref: '#/components/schemas/MessageCount'},
        lost: {type: integer}, lag_time: {$ref: '#/components/schemas/LagTime'}}
    SharedSubscriptionPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/SharedSubscription'}}}
    LaggingGroups:
      description: >-
        Groups without lag are left out. `groups` is the number of groups that were compared. Unless it is `complete`, a
        node has not answered or there are over 10,000 groups, so another group may have more lag.
      type: object
      required: [items, groups, complete]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Group'}}, groups: {type: integer},
        complete: {type: boolean}}
    GroupPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Group'}}}
    Member:
      type: object
      required: [member_id, instance_id, client_id, host, assignment]
      properties: {member_id: {type: string}, instance_id: {type: [string, 'null']}, client_id: {type: string},
        host: {type: string}, assignment: {type: object, additionalProperties: {type: array, items: {type: integer}}}}
    MemberPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Member'}}}
    GroupOffset:
      description: >-
        A partition that the group has committed in or is assigned. Its lag is null without a commit. In a share group,
        `committed` is the group's start offset, `lag` omits the records that are done, and `member_id` is null.
        `lost` counts the offsets from the commit to `start_offset`, which were deleted unread. It is an upper bound
        of the lost records, because an offset may have held a transaction marker.
      type: object
      required: [topic, partition, committed, start_offset, end_offset, lag, lost, lag_time, member_id]
      properties: {topic: {type: string}, partition: {type: integer}, committed: {type: [integer, 'null']},
        start_offset: {type: [integer, 'null']},
        lag_time: {oneOf: [{$ref: '#/components/schemas/LagTime'}, {type: 'null'}]},
        end_offset: {type: [integer, 'null']}, lag: {type: [integer, 'null']}, lost: {type: integer}, member_id: {type: [string, 'null']}}
    GroupOffsetPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/GroupOffset'}}}
    PlannedChange:
      description: One key names the change.
      oneOf:
        - {type: object, additionalProperties: false, required: [add_acls], properties: {add_acls: {$ref: '#/components/schemas/Rules'}}}
        - {type: object, additionalProperties: false, required: [add_user], properties: {add_user: {$ref: '#/components/schemas/UserRoles'}}}
        - {type: object, additionalProperties: false, required: [set_roles], properties: {set_roles: {$ref: '#/components/schemas/UserRoles'}}}
        - {type: object, additionalProperties: false, required: [remove_user], properties: {remove_user: {$ref: '#/components/schemas/RemoveUser'}}}
        - {type: object, additionalProperties: false, required: [add_ban], properties: {add_ban: {$ref: '#/components/schemas/BanTarget'}}}
        - {type: object, additionalProperties: false, required: [set_quota], properties: {set_quota: {$ref: '#/components/schemas/Entity'}}}
        - {type: object, additionalProperties: false, required: [drain], properties: {drain: {$ref: '#/components/schemas/Drain'}}}
        - {type: object, additionalProperties: false, required: [add_route], properties: {add_route: {$ref: '#/components/schemas/NewMqttRoute'}}}
        - {type: object, additionalProperties: false, required: [set_link], properties: {set_link: {$ref: '#/components/schemas/LinkOptions'}}}
        - {type: object, additionalProperties: false, required: [delete_topic], properties: {delete_topic: {$ref: '#/components/schemas/Named'}}}
    UserRoles:
      type: object
      additionalProperties: false
      required: [name, roles]
      properties: {name: {type: string}, roles: {type: array, items: {type: string}}}
    ChangeWarnings: {type: object, required: [warnings], properties: {warnings: {type: array, items: {type: string}}}}

    ResetGroup:
      description: >-
        Without `topic`, every partition of the topics that the group has committed in. With it, the group need not
        exist. `previewed` takes the `offsets` of a dry run: exactly those are committed, as far as the partitions
        still have them, unless the group has committed in the meantime. The body may have 64 MiB.
      type: object
      additionalProperties: false
      required: [id, to]
      properties: {id: {type: string}, topic: {type: [string, 'null']},
        partition: {type: [integer, 'null'], minimum: 0}, to: {$ref: '#/components/schemas/Origin'},
        previewed: {type: [array, 'null'], items: {$ref: '#/components/schemas/MovedOffset'}}, dry_run: {type: boolean}}
    Origin:
      description: An offset is moved to the nearest that the partition has. A time is its first record then or later.
      oneOf:
        - {type: string, enum: [earliest, latest]}
        - {type: object, additionalProperties: false, required: [offset], properties: {offset: {type: integer}}}
        - {type: object, additionalProperties: false, required: [time_ms], properties: {time_ms: {type: integer}}}
    GroupReset:
      type: object
      required: [id, dry_run, offsets]
      properties: {id: {type: string}, dry_run: {type: boolean},
        offsets: {type: array, items: {$ref: '#/components/schemas/MovedOffset'}}}
    MovedOffset:
      type: object
      required: [topic, partition, previous, offset]
      properties: {topic: {type: string}, partition: {type: integer}, previous: {type: [integer, 'null']},
        offset: {type: integer}}

    MqttRoute:
      description: A null `key` is the whole MQTT topic. Only the route of an import has `admits_producers`.
      type: object
      required: [filter, topic, key, partitions, from_now]
      properties: {filter: {type: string}, topic: {type: string}, key: {type: [string, 'null']},
        partitions: {type: integer}, from_now: {type: boolean}, admits_producers: {type: boolean}}
    NewMqttRoute:
      type: object
      additionalProperties: false
      required: [filter, topic]
      properties: {filter: {type: string}, topic: {type: string}, key: {type: [string, 'null']},
        partitions: {type: [integer, 'null'], minimum: 1}, from_now: {type: boolean}}
    RouteTest:
      type: object
      required: [mqtt_topic, topic, key, partition, rule, route, reason]
      properties: {mqtt_topic: {type: string}, topic: {type: string}, key: {type: [string, 'null']},
        partition: {type: integer}, rule: {type: string, enum: [route, default, overflow]},
        route: {oneOf: [{$ref: '#/components/schemas/MqttRoute'}, {type: 'null'}]}, reason: {type: string}}
    Client:
      description: '`old_password` is true if the login has used a password that has been replaced, and is kept for a while.'
      type: object
      required: [client_id, node, address, user, protocol, transport, keep_alive_seconds, connected_at_ms, in_flight,
        queued, old_password]
      properties: {client_id: {type: string}, node: {type: integer}, address: {type: string},
        user: {type: [string, 'null']}, protocol: {type: string, enum: ['3.1', '3.1.1', '5']},
        transport: {type: string, enum: [tcp, tls, ws, wss]}, keep_alive_seconds: {type: integer},
        connected_at_ms: {type: integer}, in_flight: {type: integer}, queued: {type: integer},
        old_password: {type: boolean}}
    ClientPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Client'}}}
    Session:
      description: An `expiry_seconds` of 4294967295 is forever.
      type: object
      required: [client_id, node, user, online, expiry_seconds, offline_since_ms, expires_at_ms, subscriptions,
        in_flight, awaiting_release, will, client]
      properties: {client_id: {type: string}, node: {type: integer}, user: {type: [string, 'null']},
        online: {type: boolean}, expiry_seconds: {type: integer}, offline_since_ms: {type: [integer, 'null']},
        expires_at_ms: {type: [integer, 'null']}, subscriptions: {type: integer}, in_flight: {type: integer},
        awaiting_release: {type: integer}, will: {oneOf: [{$ref: '#/components/schemas/Will'}, {type: 'null'}]},
        client: {oneOf: [{$ref: '#/components/schemas/Client'}, {type: 'null'}]}}
    SessionPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Session'}}}
    Will:
      type: object
      required: [topic, qos, retain, delay_seconds, payload_bytes]
      properties: {topic: {type: string}, qos: {$ref: '#/components/schemas/Qos'}, retain: {type: boolean},
        delay_seconds: {type: integer}, payload_bytes: {type: integer}}
    Ended: {type: object, required: [client_id, node], properties: {client_id: {type: string}, node: {type: integer}}}
    Subscription:
      type: object
      required: [client_id, filter, node, online, qos, no_local, retain_as_published, subscription_id]
      properties: {client_id: {type: string}, filter: {type: string}, node: {type: integer}, online: {type: boolean},
        qos: {$ref: '#/components/schemas/Qos'}, no_local: {type: boolean}, retain_as_published: {type: boolean},
        subscription_id: {type: [integer, 'null']}}
    SubscriptionPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Subscription'}}}
    Retained:
      type: object
      required: [topic, qos, payload_bytes, published_at_ms, expires_at_ms, withheld]
      properties: {topic: {type: string}, qos: {$ref: '#/components/schemas/Qos'}, payload_bytes: {type: integer},
        published_at_ms: {type: integer}, expires_at_ms: {type: [integer, 'null']}, withheld: {type: boolean},
        decoded: {$ref: '#/components/schemas/Decoded'},
        payload: {description: 'Only with `values`: the first 256 bytes, or null if the caller may not read the message.',
          oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]}}
    RetainedPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Retained'}}}
    Delayed:
      type: object
      required: [id, topic, due_at_ms, qos, retain, payload_bytes, client_id]
      properties: {id: {type: string}, topic: {type: string}, due_at_ms: {type: integer}, qos: {$ref: '#/components/schemas/Qos'},
        retain: {type: boolean}, payload_bytes: {type: integer}, client_id: {type: string}}
    DelayedPage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Delayed'}}}
    DeleteMatching:
      description: Give either `dry_run` or `plan`.
      type: object
      additionalProperties: false
      required: [filter]
      properties: {filter: {type: string}, dry_run: {type: boolean}, plan: {type: [string, 'null']}}
    RetainedDeletion:
      type: object
      required: [messages, denied, examples, plan]
      properties:
        messages: {type: integer, description: 'The messages that this request has deleted, or that a dry run has counted.'}
        denied: {type: integer, description: 'The matching messages that stay, because the caller may not publish to their topics.'}
        examples: {type: array, items: {type: string}, description: The first five topics of a dry run.}
        plan: {type: [string, 'null'], description: Identifies the counted messages that are yet to be deleted.}
    CancelDelayed:
      description: Exactly one of `id` and `filter`.
      type: object
      additionalProperties: false
      properties: {id: {type: string}, filter: {type: string}}
    Cancelled:
      description: '`too_late` counts messages that are published or being published. With `more`, repeat the request.'
      type: object
      required: [cancelled, too_late, more]
      properties: {cancelled: {type: integer}, too_late: {type: integer}, more: {type: boolean}}
    RetainedLevel:
      description: '`topic` is the full name. `below` counts the messages of all deeper levels.'
      type: object
      required: [topic, has_children, retained]
      properties: {topic: {type: string}, has_children: {type: boolean}, decoded: {$ref: '#/components/schemas/Decoded'},
        below: {$ref: '#/components/schemas/MessageCount'},
        retained: {oneOf: [{$ref: '#/components/schemas/Retained'}, {type: 'null'}]}}
    RetainedTreePage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/RetainedLevel'}}}
    Message:
      type: object
      required: [topic, payload, qos, retain, properties]
      properties: {topic: {type: string}, payload: {$ref: '#/components/schemas/Binary'}, decoded: {$ref: '#/components/schemas/Decoded'},
        qos: {$ref: '#/components/schemas/Qos'}, retain: {type: boolean},
        properties: {$ref: '#/components/schemas/Properties'}}
    JsonToEncode:
      description: The text of JSON, which the node encodes by the topic's newest schema.
      type: object
      additionalProperties: false
      required: [encode]
      properties: {encode: {type: string}}
    NewMessage:
      type: object
      additionalProperties: false
      required: [topic, payload]
      properties: {topic: {type: string},
        payload: {oneOf: [{$ref: '#/components/schemas/Binary'}, {$ref: '#/components/schemas/JsonToEncode'}]},
        qos: {$ref: '#/components/schemas/Qos'}, retain: {type: boolean},
        properties: {$ref: '#/components/schemas/NewProperties'}}
    Properties:
      description: The MQTT 5 properties of a message.
      type: object
      required: [payload_format, expiry_seconds, content_type, response_topic, correlation_data, user_properties]
      properties: {payload_format: {type: [integer, 'null']}, expiry_seconds: {type: [integer, 'null']},
        content_type: {type: [string, 'null']}, response_topic: {type: [string, 'null']},
        correlation_data: {oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]},
        user_properties: {type: array, items: {$ref: '#/components/schemas/Pair'}}}
    NewProperties:
      type: object
      additionalProperties: false
      properties: {payload_format: {type: [integer, 'null'], minimum: 0, maximum: 1},
        expiry_seconds: {type: [integer, 'null'], minimum: 0, maximum: 4294967295},
        content_type: {type: [string, 'null']}, response_topic: {type: [string, 'null']},
        correlation_data: {oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]},
        user_properties: {type: array, items: {$ref: '#/components/schemas/Pair'}}}
    SchemaFile:
      type: object
      required: [name, text]
      properties: {name: {type: string}, text: {type: string}}
    SchemaSource:
      description: >-
        Either `files` or a `subject` of the registry. The first file is the schema, and its extension or else its content
        gives the format. The other files have the names by which they are imported, or by which a `$ref` names them.
        The name of a file does not matter if a `$ref` names its `$id`, or if it is Avro.
      type: object
      properties:
        files: {type: array, items: {$ref: '#/components/schemas/SchemaFile'}}
        message: {type: [string, 'null']}
        subject: {type: [string, 'null']}
        version: {type: [integer, 'null']}
    OnInvalid: {type: string, enum: ['off', count, dead-letter, reject]}
    SetSchema:
      description: Whatever is absent stays as it is. `register` adds the files to the registry as `TOPIC-value`.
      type: object
      required: [topic]
      properties:
        topic: {type: string}
        source: {$ref: '#/components/schemas/SchemaSource'}
        register: {type: boolean}
        on_invalid: {oneOf: [{$ref: '#/components/schemas/OnInvalid'}, {type: 'null'}]}
        frame: {type: [boolean, 'null']}
        drop_older: {type: boolean, description: Keep only the newest version.}
    DeclareSchema:
      description: >-
        `versions` become the topic's newest, and are listed oldest first. Others stay, unless `drop_older` is true.
        `register` and `frame` register the versions that apply and lack an id. For a dry run, the topic need not exist.
      type: object
      additionalProperties: false
      required: [topic, versions, drop_older, register, on_invalid, frame]
      properties:
        topic: {type: string}
        format: {type: [string, 'null'], enum: [protobuf, avro, json, null]}
        versions: {type: array, items: {$ref: '#/components/schemas/SchemaSource'}}
        drop_older: {type: boolean}
        register: {type: boolean}
        on_invalid: {$ref: '#/components/schemas/OnInvalid'}
        frame: {type: boolean}
        dry_run: {type: boolean}
    SchemaDeclared:
      description: '`changes` is empty if the topic had that schema already.'
      type: object
      required: [changes, drops_versions, warnings]
      properties: {changes: {type: array, items: {type: string}}, drops_versions: {type: boolean},
        warnings: {type: array, items: {type: string}}}
    DeclareTopic:
      description: With `AutoCreated`, the topic gets the defaults of a route's topic, and with `DeadLetters` those of a dead-letter topic.
      type: object
      additionalProperties: false
      required: [topic, origin]
      properties: {topic: {$ref: '#/components/schemas/NewTopic'}, origin: {type: string, enum: [Admin, AutoCreated, DeadLetters]},
        dry_run: {type: boolean}}
    StoredSetup:
      description: >-
        `bootstrap_user` is null without security. `configs` has the broker configs that were set for all nodes. Each distinct entry
        of `nodes` has a node's own topic defaults, and the broker configs that were set for it alone. The brokers in `silent_nodes`
        have not reported their defaults. Internal topics are left out.
      type: object
      required: [bootstrap_user, caller, nodes, silent_nodes, configs, topics, links]
      properties:
        bootstrap_user: {type: [string, 'null']}
        caller: {type: string}
        nodes:
          type: array
          items:
            type: object
            required: [configured, dynamic]
            properties: {configured: {type: object, additionalProperties: {type: string}},
              dynamic: {type: object, additionalProperties: {type: string}}}
        silent_nodes: {type: array, items: {type: integer}}
        keeps_role_denies: {type: boolean, description: Always true. The Denies of a removed user's roles stay with the name.}
        removed_with_denies:
          type: object
          additionalProperties: {type: array, items: {type: string}}
          description: The removed users that keep such a Deny, each with its roles that have one.
        created_topic_retention_ms: {type: integer, description: The `mqtt.created.topic.retention.ms` of the node that answers.}
        configs: {type: object, additionalProperties: {type: string}}
        topics: {type: object, additionalProperties: {$ref: '#/components/schemas/StoredTopic'}}
        links: {type: object, additionalProperties: {$ref: '#/components/schemas/StoredLink'}}
    StoredTopic:
      description: >-
        Users have set the configs in `own`, and the broker those in `chosen`. `reset` names the chosen retentions that
        apply only while the default would keep less. `is_automatic` is false once such a topic has been given more partitions.
      type: object
      required: [origin, partitions, replication_factor, has_default_replication, is_automatic, configs]
      properties:
        origin: {type: string, enum: [Admin, AutoCreated, Mqtt, Internal, DeadLetters]}
        partitions: {type: integer}
        replication_factor: {type: integer}
        has_default_replication: {type: boolean}
        is_automatic: {type: boolean}
        configs:
          type: object
          properties: {own: {type: object, additionalProperties: {type: string}},
            chosen: {type: object, additionalProperties: {type: string}}, reset: {type: array, items: {type: string}},
            grows: {type: boolean}}
    StoredLink:
      type: object
      required: [options]
      properties: {paused: {type: boolean}, options: {$ref: '#/components/schemas/LinkOptions'}}
    RemoveSchema:
      type: object
      required: [topic]
      properties: {topic: {type: string}}
    SchemaInfo:
      description: The versions are listed newest first. Only `/schemas/show` fills in their files.
      type: object
      required: [topic, format, on_invalid, frame, dead_letter_topic, versions, warnings]
      properties:
        topic: {type: string}
        format: {type: string, enum: [protobuf, avro, json]}
        on_invalid: {$ref: '#/components/schemas/OnInvalid'}
        frame: {type: boolean}
        dead_letter_topic: {type: [string, 'null']}
        versions: {type: array, items: {$ref: '#/components/schemas/SchemaVersion'}}
        former_ids:
          description: The ids that a version had before, newest first, by the version's number. Absent if there are none.
          type: object
          additionalProperties: {type: array, items: {type: integer}}
        warnings: {type: array, items: {type: string}}
    SchemaVersion:
      description: The topic counts `version` itself, and `id` is the registry's.
      type: object
      required: [version, id, subject, message, files]
      properties:
        version: {type: integer}
        id: {type: [integer, 'null']}
        subject: {type: [string, 'null']}
        message: {type: [string, 'null']}
        files: {type: array, items: {$ref: '#/components/schemas/SchemaFile'}}
    CheckSchema:
      description: Without `source`, the topic's own versions are tried.
      type: object
      required: [topic, limit]
      properties:
        topic: {type: string}
        source: {$ref: '#/components/schemas/SchemaSource'}
        limit: {type: integer, minimum: 1, maximum: 100000}
    SchemaChecked:
      description: A check stops at its limit or after 15 s, and is then not `complete`. It has up to 20 examples.
      type: object
      required: [checked, invalid, complete, examples, unavailable]
      properties:
        checked: {type: integer}
        invalid: {type: integer}
        complete: {type: boolean}
        examples: {type: array, items: {$ref: '#/components/schemas/InvalidRecord'}}
        unavailable: {type: array, items: {$ref: '#/components/schemas/Unavailable'}}
        warnings: {type: array, items: {type: string}, description: 'Signs of a wrong schema. Absent if there are none.'}
    InvalidRecord:
      type: object
      required: [partition, offset, mqtt_topic, client_id, error]
      properties: {partition: {type: integer}, offset: {type: integer}, mqtt_topic: {type: [string, 'null']},
        client_id: {type: [string, 'null']}, error: {type: string}}
    Published:
      type: object
      required: [topic, payload_bytes]
      properties:
        warning: {type: string, description: Why the payload does not fit its schema. `recipients` is then null.}
        topic: {type: string}
        payload_bytes: {type: integer}
        recipients:
          description: >-
            Null without `recipients=true`, or without Describe on Cluster. A shared subscription counts as one session.
          type: [object, 'null']
          required: [online, offline, complete, reasons, unreachable]
          properties:
            online: {type: integer}
            offline: {type: integer}
            complete: {type: boolean, description: 'If false, the counts are lower bounds.'}
            reasons: {type: array, items: {type: string}, description: Why sessions will not get the message.}
            unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    Ranking:
      type: object
      required: [window_ms, complete, unreachable]
      properties:
        window_ms: {type: integer}
        complete: {type: boolean, description: 'If false, items may be missing, and rates of topics are lower bounds.'}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    DeviceRanking:
      allOf: [{$ref: '#/components/schemas/Ranking'}]
      required: [items]
      properties:
        items:
          type: array
          items:
            type: object
            required: [client_id, node, address, messages_in_per_second, bytes_in_per_second, messages_out_per_second,
              messages_in]
            properties: {client_id: {type: string}, node: {type: integer}, address: {type: string},
              messages_in_per_second: {type: [number, 'null']}, bytes_in_per_second: {type: [number, 'null']},
              messages_out_per_second: {type: [number, 'null']},
              messages_in: {type: integer, description: The publishes since the connection began.}}
    MqttTopicRanking:
      allOf: [{$ref: '#/components/schemas/Ranking'}]
      required: [items]
      properties:
        items:
          type: array
          items: {type: object, required: [topic, messages_per_second],
            properties: {topic: {type: string}, messages_per_second: {type: number}}}
    NewTrace:
      description: It records for 60 seconds by default.
      type: object
      additionalProperties: false
      required: [client_id]
      properties: {client_id: {type: string}, seconds: {type: [integer, 'null'], minimum: 1, maximum: 3600}}
    TraceList:
      description: '`remaining_ms` is 0 once a trace has ended. Its events stay for an hour, unless a new trace needs the place.'
      type: object
      required: [items, unreachable]
      properties:
        items: {type: array, items: {type: object, required: [id, client_id, ends_at_ms, remaining_ms],
          properties: {id: {type: string}, client_id: {type: string}, ends_at_ms: {type: integer}, remaining_ms: {type: integer}}}}
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}
    Trace:
      type: object
      required: [id, client_id, seconds, unreachable]
      properties: {id: {type: string}, client_id: {type: string}, seconds: {type: integer},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}}
    TracePage:
      description: '`next` is null when the trace is over. `dropped` events were overwritten before they were read.'
      type: object
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items, dropped]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/TraceEvent'}}, dropped: {type: integer}}
    TraceEvent:
      type: object
      required: [time_ms, node, address, kind, packet, fields, message]
      properties: {time_ms: {type: integer}, node: {type: integer}, address: {type: string},
        kind: {type: string, enum: [received, sent, unsent, closed]}, packet: {type: [string, 'null']},
        fields: {type: array, items: {$ref: '#/components/schemas/Pair'}},
        message: {oneOf: [{$ref: '#/components/schemas/TracedMessage'}, {type: 'null'}]}}
    TracedMessage:
      description: '`payload` is the start of the payload, or null if the caller may not read the topic.'
      type: object
      required: [topic, payload_bytes, payload, properties]
      properties: {topic: {type: string}, payload_bytes: {type: integer},
        payload: {oneOf: [{$ref: '#/components/schemas/Binary'}, {type: 'null'}]},
        properties: {type: array, items: {$ref: '#/components/schemas/Pair'}}}

    User:
      type: object
      required: [name, roles, credentials]
      properties: {name: {type: string}, roles: {type: array, items: {type: string}},
        credentials: {type: array, items: {type: string, enum: [SCRAM-SHA-256, SCRAM-SHA-512, imported]}}}
    UserPage:
      type: object
      required: [users, next, other_logins]
      properties: {users: {type: array, items: {$ref: '#/components/schemas/User'}}, next: {type: [string, 'null']},
        other_logins: {type: array, items: {type: string}, description: The kinds of login that need no stored user at this node.}}
    SetUser:
      description: >-
        Without `password`, `no_password` and `keep_password`, a password is generated. `keep_password` changes only
        the roles. Absent `roles` stay as they are. Without `verbatim`, a role or a new user's name is rejected if it has
        blanks around it, or the name begins with `User:`, unless that name is in use. A new password ends the connections
        that used the old one: at once, or after `keep_old_seconds`, during which both passwords log in.
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, password: {type: [string, 'null']}, no_password: {type: boolean},
        keep_password: {type: boolean}, verbatim: {type: boolean},
        keep_old_seconds: {type: [integer, 'null'], minimum: 1, maximum: 4294967295},
        roles: {type: [array, 'null'], items: {type: string}}}
    UserChanged:
      description: '`password` is present if it was generated.'
      type: object
      required: [name]
      properties: {name: {type: string}, password: {type: string}, warnings: {type: array, items: {type: string}}}
    PlanImport:
      description: '`roles` are for each new user whose row names none.'
      type: object
      additionalProperties: false
      required: [file]
      properties: {file: {$ref: '#/components/schemas/Binary'}, roles: {type: array, items: {type: string}}}
    ImportPlan:
      description: '`users` is empty if there are `bad_rows`.'
      type: object
      required: [users, bad_rows, warnings]
      properties: {users: {type: array, items: {$ref: '#/components/schemas/PlannedUser'}},
        bad_rows: {type: array, items: {$ref: '#/components/schemas/BadRow'}},
        warnings: {type: array, items: {type: string}}}
    BadRow:
      type: object
      required: [line, error]
      properties: {line: {type: integer}, error: {type: string}}
    PlannedUser:
      description: >-
        A null `password` and empty `roles` change nothing. Set `generated` only for a password of the plan, because
        such a password is also stored with a fast hash.
      type: object
      additionalProperties: false
      required: [name, new, password, generated, roles]
      properties: {name: {type: string}, new: {type: boolean}, password: {type: [string, 'null']},
        generated: {type: boolean}, roles: {type: array, items: {type: string}}}
    ApplyImport:
      description: A replaced password logs in for `keep_old_seconds` more.
      type: object
      additionalProperties: false
      required: [users]
      properties: {users: {type: array, maxItems: 250, items: {$ref: '#/components/schemas/PlannedUser'}},
        keep_old_seconds: {type: [integer, 'null'], minimum: 1, maximum: 4294967295}}
    Provisioned:
      description: '`conflicts` are the users that were left alone, because someone else has changed them.'
      type: object
      required: [added, changed, unchanged, new_passwords, conflicts]
      properties: {added: {type: integer}, changed: {type: integer}, unchanged: {type: integer},
        new_passwords: {type: array, items: {type: string}, description: The users whose password was replaced by a different one.},
        conflicts: {type: array, items: {type: string}}}
    RemoveUser:
      description: '`keep_retained` detaches its retained messages from the user, so that they outlast its ACLs. `dry_run` only counts them.'
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, keep_retained: {type: boolean}, dry_run: {type: boolean}}
    UserRemoved:
      description: 'Both counts are 0 after a plain removal, which withholds nothing and does not count. `retained_withheld` is null if a count has failed.'
      allOf: [{$ref: '#/components/schemas/UserChanged'}]
      required: [retained_withheld, retained_kept]
      properties: {retained_withheld: {type: [integer, 'null']}, retained_kept: {type: integer}}
    RetireUser:
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, dry_run: {type: boolean}}
    UserRetired:
      description: '`sessions` counts the persistent sessions.'
      type: object
      required: [name, was_stored, sessions, retained, unreachable]
      properties: {name: {type: string}, was_stored: {type: boolean}, sessions: {type: integer}, retained: {type: integer},
        unreachable: {type: array, items: {$ref: '#/components/schemas/Unreachable'}}, warnings: {type: array, items: {type: string}}}
    TestUser:
      description: '`client_id` is by default the name. With `kafka` it is a login by SASL PLAIN.'
      type: object
      additionalProperties: false
      required: [name, password]
      properties: {name: {type: string}, password: {type: string}, client_id: {type: [string, 'null']}, kafka: {type: boolean}}
    UserTested:
      type: object
      required: [result, by_service, reason, expires_at_ms, rights]
      properties: {result: {type: string, enum: [allowed, denied, unavailable]}, by_service: {type: boolean},
        reason: {type: [string, 'null']}, expires_at_ms: {type: [integer, 'null']},
        rights: {oneOf: [{$ref: '#/components/schemas/LoginRights'}, {type: 'null'}]}}
    LoginRights:
      description: What a login service or a token adds to the ACLs. The first rule of `acl` that matches decides.
      type: object
      required: [is_superuser, roles, acl, denies_rest]
      properties: {is_superuser: {type: boolean}, roles: {type: array, items: {type: string}}, denies_rest: {type: boolean},
        acl: {type: array, maxItems: 1000, items: {$ref: '#/components/schemas/LoginRule'}}}
    LoginRule:
      type: object
      required: [permission, action, topic, qos, retain]
      properties: {permission: {type: string, enum: [allow, deny]}, action: {type: string, enum: [publish, subscribe, all]},
        topic: {type: string}, qos: {type: array, items: {type: integer}}, retain: {type: [boolean, 'null']}}
    ImportUsers:
      description: A replaced password logs in for `keep_old_seconds` more, which needs feature level 9.
      type: object
      additionalProperties: false
      required: [users]
      properties: {users: {type: array, items: {$ref: '#/components/schemas/HashedUser'}},
        keep_old_seconds: {type: [integer, 'null'], minimum: 1, maximum: 4294967295}, validate_only: {type: boolean}}
    HashedUser:
      type: object
      additionalProperties: false
      required: [name, hash]
      properties: {name: {type: string}, hash: {type: string}}
    UsersImported:
      type: object
      required: [imported, replaced]
      properties: {imported: {type: integer}, replaced: {type: integer}}
    Operation:
      type: string
      enum: [all, read, write, create, delete, alter, describe, cluster-action, describe-configs, alter-configs,
        idempotent-write, create-tokens, describe-tokens, two-phase-commit]
    ResourceType: {type: string, enum: [topic, group, cluster, transactional-id, delegation-token, user]}
    Rule:
      description: An ACL. A principal is `User:NAME`, `User:*` or `Role:NAME`.
      type: object
      required: [principal, permission, operation, resource, name, pattern, host]
      properties: {principal: {type: string}, permission: {type: string, enum: [allow, deny]},
        operation: {$ref: '#/components/schemas/Operation'}, resource: {$ref: '#/components/schemas/ResourceType'},
        name: {type: string}, pattern: {type: string, enum: [literal, prefixed]}, host: {type: string}}
    RulePage:
      allOf: [{$ref: '#/components/schemas/Page'}]
      required: [items]
      properties: {items: {type: array, items: {$ref: '#/components/schemas/Rule'}}}
    NewRule:
      description: By default `pattern` is `literal`, and `host` is `*`.
      type: object
      additionalProperties: false
      required: [principal, permission, operation, resource, name]
      properties: {principal: {type: string}, permission: {type: string, enum: [allow, deny]},
        operation: {$ref: '#/components/schemas/Operation'}, resource: {$ref: '#/components/schemas/ResourceType'},
        name: {type: string}, pattern: {type: string, enum: [literal, prefixed]}, host: {type: string}}
    Rules:
      type: object
      additionalProperties: false
      required: [acls]
      properties: {acls: {type: array, items: {$ref: '#/components/schemas/NewRule'}}}
    AddRules:
      description: >-
        With `dry_run`, the node adds nothing, and answers with the effects that the ACLs would have. Without `verbatim`, a
        new ACL is rejected if a name or a filter has blanks around it, or a user's name begins with `User:`, unless that
        name is in use.
      type: object
      additionalProperties: false
      required: [acls]
      properties: {acls: {type: array, items: {$ref: '#/components/schemas/NewRule'}}, dry_run: {type: boolean},
        verbatim: {type: boolean}}
    RulesAdded:
      description: '`closed_topics` has, by principal, the Kafka topics that the Denies close without naming them; `*` is all.
        `withheld_metrics` has the topics of decoded Sparkplug metrics that the Denies reach, if there are any.'
      type: object
      required: [added, existing, closed_topics]
      properties: {added: {type: integer}, existing: {type: integer},
        closed_topics: {type: object, additionalProperties: {type: array, items: {type: string}}},
        withheld_metrics: {type: object, additionalProperties: {type: array, items: {type: string}}}}
    RulesRemoved:
      type: object
      required: [removed]
      properties: {removed: {type: array, items: {$ref: '#/components/schemas/Rule'}}}
    Checked:
      type: object
      description: With `partly`, a subscription is granted, but only some topics of its filter may be read.
      required: [allowed, partly, reason, acl]
      properties: {allowed: {type: boolean}, partly: {type: boolean}, reason: {type: string},
        acl: {oneOf: [{$ref: '#/components/schemas/Rule'}, {type: 'null'}]}}
    QuotaKey:
      type: string
      enum: [producer_byte_rate, consumer_byte_rate, request_percentage, controller_mutation_rate,
        connection_creation_rate, mqtt_message_rate, max_connections]
    Entity:
      description: Whom a quota limits. Null is the default of that type.
      type: object
      additionalProperties: false
      properties: {user: {type: [string, 'null']}, client-id: {type: [string, 'null']}, ip: {type: [string, 'null']}}
    SetQuotas:
      description: A rate of bytes may be a string with a unit, such as `10MB`.
      type: object
      additionalProperties: false
      required: [entity, quotas]
      properties: {entity: {$ref: '#/components/schemas/Entity'},
        quotas: {type: object, propertyNames: {$ref: '#/components/schemas/QuotaKey'}, additionalProperties: {type: [number, string]}}}
    EntityQuotas:
      type: object
      additionalProperties: false
      required: [entity, quotas]
      properties: {entity: {$ref: '#/components/schemas/Entity'},
        quotas: {type: object, propertyNames: {$ref: '#/components/schemas/QuotaKey'}, additionalProperties: {type: number}}}
    RemoveQuotas:
      type: object
      additionalProperties: false
      required: [entity, keys]
      properties: {entity: {$ref: '#/components/schemas/Entity'},
        keys: {type: array, items: {$ref: '#/components/schemas/QuotaKey'}}}
    BanKind: {type: string, enum: [user, client, ip]}
    RevokeCertificates:
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string, description: "The certificates' user, or their common name."}}
    CertificatesRevoked:
      type: object
      required: [name, warnings]
      properties: {name: {type: string}, warnings: {type: array, items: {type: string}}}
    RevokedName:
      description: '`reissued` counts the certificates that were recorded since the revocation, and are accepted.'
      type: object
      required: [name, reissued]
      properties: {name: {type: string}, reissued: {type: integer}}
    RecordCertificate:
      type: object
      additionalProperties: false
      required: [certificate]
      properties: {certificate: {type: string, description: "The certificate's DER, in Base64."}}
    CertificateRecorded:
      type: object
      required: [recorded, warnings]
      properties: {recorded: {type: boolean, description: Whether a name of the certificate is revoked. Otherwise nothing was stored.},
        warnings: {type: array, items: {type: string}}}
    BanTarget:
      type: object
      additionalProperties: false
      required: [kind, value]
      properties: {kind: {$ref: '#/components/schemas/BanKind'}, value: {type: string}}
    NewBan:
      description: Without `seconds` it lasts until it is removed.
      type: object
      additionalProperties: false
      required: [kind, value]
      properties: {kind: {$ref: '#/components/schemas/BanKind'}, value: {type: string},
        seconds: {type: [integer, 'null'], minimum: 1, maximum: 4294967295}}
    Ban:
      type: object
      required: [kind, value, until_ms, seconds_left]
      properties: {kind: {$ref: '#/components/schemas/BanKind'}, value: {type: string},
        until_ms: {type: [integer, 'null']}, seconds_left: {type: [integer, 'null']}}

    LinkOptions:
      description: The options of `mainstem link add`. `from` is `now`, `earliest`, or a time in milliseconds as digits.
      type: object
      additionalProperties: false
      required: [url]
      properties: {url: {type: string}, out: {type: array, items: {type: string}}, in: {type: array, items: {type: string}},
        local_prefix: {type: string}, remote_prefix: {type: string}, from: {type: string}, user: {type: string},
        password_file: {type: string}, ca: {type: string}, cert: {type: string}, key: {type: string},
        alpn: {type: array, items: {type: string}}, as: {type: string}, max_messages_per_second: {type: integer},
        max_bytes_per_second: {type: integer}, protocol: {type: string, enum: ['5', 3.1.1]}, qos: {type: integer},
        client_id: {type: string}, keep_alive: {type: integer}, max_inflight: {type: integer}, no_retain: {type: boolean},
        sasl_mechanism: {type: string, enum: [PLAIN, SCRAM-SHA-256, SCRAM-SHA-512, OAUTHBEARER]}, create_topics: {type: boolean},
        on_reject: {type: string, enum: [block, set-aside]}, tls_provider: {type: string, enum: [rustls, openssl]},
        max_packet_size: {type: integer}, state_topic: {type: string}, round_robin: {type: boolean},
        max_age: {type: integer}, live: {type: array, items: {type: string}}, live_qos0: {type: boolean},
        sasl_extension: {type: array, items: {type: string}},
        clean_session: {type: boolean}, tls_server_name: {type: string}, local_state_topic: {type: string},
        no_bridge_bit: {type: boolean}, drop_properties: {type: array, items: {type: string, enum: [all, mainstem-link,
          origin-time-ms, user, content-type, payload-format, response-topic, correlation-data, message-expiry]}}}
    Link:
      description: >-
        The figures are null if the link's node did not answer, and a lag also if it is not known. Counts begin when the
        link comes to that node. The keys of `skipped` are `retention`, `corrupt`, `too_large`, `invalid`, `expired`,
        `not_authorized`, `operator`, `loop`, `max_age`, `not_connected` and `maybe_missed`.
        `address` is present while the link is logged in,
        `session_expiry_seconds` if the remote limits its session, `lost_sessions` once the remote has lost that session,
        `stalled_seconds` once it has had records for 60 s without progress, and `set_aside` while it has set-aside
        messages. `set_aside_topics` has those of the first 100 topics that the caller may see.
      type: object
      required: [name, kind, options, node, state, last_error, blocked_record, lag_records, lag_seconds, sent, received, skipped]
      properties: {name: {type: string}, kind: {type: string, enum: [mqtt, kafka]},
        options: {$ref: '#/components/schemas/LinkOptions'}, node: {type: [integer, 'null']},
        state: {type: string, enum: [connected, connecting, paused, blocked, stalled]}, last_error: {type: [string, 'null']},
        blocked_record: {type: [string, 'null']}, lag_records: {type: [integer, 'null']},
        lag_seconds: {type: [integer, 'null']}, sent: {type: [integer, 'null']}, received: {type: [integer, 'null']},
        skipped: {type: object, additionalProperties: {type: integer}}, notes: {type: array, items: {type: string}},
        session_expiry_seconds: {type: integer}, lost_sessions: {type: integer},
        address: {type: string}, stalled_seconds: {type: integer}, set_aside: {type: integer},
        set_aside_topics: {type: array, items: {$ref: '#/components/schemas/SetAsideTopic'}}}
    SetAsideTopic:
      description: >-
        `topic` is the local MQTT topic. For a Kafka link it is the topic, and a slash and the key if the records have
        one. `reason` says why the destination rejected the first message.
      type: object
      required: [topic, messages, reason]
      properties: {topic: {type: string}, messages: {type: integer}, reason: {type: string}}
    SiteList:
      description: '`notes` has the reasons for which the list may be incomplete.'
      type: object
      required: [sites, notes]
      properties: {sites: {type: array, items: {$ref: '#/components/schemas/Site'}}, notes: {type: array, items: {type: string}}}
    Site:
      description: >-
        This cluster supplies `client_id`, `user`, `state` and the time of the last report. All other values are the
        site's own, as of that report. `last_error` is null, and `set_aside_topics` and `faults` are empty, unless the
        caller is a super user.
      type: object
      required: [client_id, user, state, reported_at_ms, report_age_seconds, link, link_state, version, health, lag_records,
        lag_seconds, set_aside, skipped, last_error, set_aside_topics, faults]
      properties: {client_id: {type: string}, user: {type: [string, 'null']},
        state: {type: string, enum: [silent, stuck, behind, degraded, dormant, ok]}, reported_at_ms: {type: integer},
        report_age_seconds: {type: integer}, link: {type: string}, link_state: {type: string, enum: [connected, blocked, stalled]},
        version: {type: string}, health: {type: string, enum: [healthy, degraded, impaired]},
        lag_records: {type: [integer, 'null']}, lag_seconds: {type: [integer, 'null']}, set_aside: {type: integer},
        skipped: {type: object, additionalProperties: {type: integer}}, last_error: {type: [string, 'null']},
        set_aside_topics: {type: array, items: {$ref: '#/components/schemas/SetAsideTopic'}},
        faults: {type: array, items: {type: string}}}
    NewLink:
      type: object
      additionalProperties: false
      required: [name, options]
      properties: {name: {type: string}, options: {$ref: '#/components/schemas/LinkOptions'}, paused: {type: boolean},
        check: {type: boolean}}
    LinkChange:
      description: '`options` has the keys of LinkOptions that change; null stands for the default.'
      type: object
      additionalProperties: false
      required: [name, options]
      properties: {name: {type: string}, options: {type: object, additionalProperties: true}, check: {type: boolean}}
    LinkSkip:
      description: >-
        Without `topic`, the link passes its blocked record. With `topic`, it deletes that topic's first set-aside
        message and retries the others, or deletes `all` of them.
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, topic: {type: string}, all: {type: boolean}}
    LinkRetry:
      description: Without `topic`, the messages of all topics are sent.
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}, topic: {type: string}}
    LinkRewind:
      description: '`to_ms` is the time from which the records are sent again. No position moves forward.'
      type: object
      additionalProperties: false
      required: [name, to_ms]
      properties: {name: {type: string}, to_ms: {type: integer, minimum: 0}, dry_run: {type: boolean}}
    LinkRewound:
      type: object
      required: [name, dry_run, records, oldest_ms, skipped, uncounted, notes]
      properties:
        name: {type: string}
        dry_run: {type: boolean}
        records: {type: integer, description: The records that the link sends again.}
        oldest_ms: {type: [integer, 'null'], description: The oldest timestamp of these records.}
        skipped: {type: object, additionalProperties: {type: integer}, description: 'The records that it will skip instead, by reason.'}
        uncounted: {type: integer, description: The records of the link's partitions that the count has not reached within 3 seconds.}
        notes: {type: array, items: {type: string}, description: Warnings for the operator.}
    LinkName:
      type: object
      additionalProperties: false
      required: [name]
      properties: {name: {type: string}}

    TierStatus:
      type: object
      required: [topic, partition, log_start, local_start, tier_end, tier_bytes, pending_bytes, segments]
      properties: {topic: {type: string}, partition: {type: integer}, log_start: {type: integer},
        local_start: {type: integer}, tier_end: {type: integer}, tier_bytes: {type: integer},
        pending_bytes: {type: integer}, segments: {type: integer}}
    NewTierRestore:
      description: No topics means all. `force` takes the store over without watching for an owner that still runs, and also if the cluster has topics of its own.
      type: object
      additionalProperties: false
      properties: {topics: {type: array, items: {type: string}}, force: {type: boolean}, offset_gap: {type: integer, minimum: 0}}
    TierRestore:
      description: '`step` is null once it has ended.'
      type: object
      required: [id, step, done, total, topics, warnings, error]
      properties: {id: {type: string}, step: {type: [string, 'null']}, done: {type: integer}, total: {type: integer},
        topics: {type: array, items: {$ref: '#/components/schemas/RestoredTopic'}},
        warnings: {type: array, items: {type: string}}, error: {type: [string, 'null']}}
    RestoredTopic:
      type: object
      required: [topic, restored, partitions, replicas, tier_bytes]
      properties: {topic: {type: string}, restored: {type: boolean}, partitions: {type: integer},
        replicas: {type: integer}, tier_bytes: {type: integer}}
    Store: {type: string, enum: [users, offsets, sessions, retained, delayed, shares]}
    Catalog:
      description: Pass it on unchanged. Its other keys belong to the backup format.
      type: object
      additionalProperties: true
      required: [id, cluster_id, time_ms]
      properties: {id: {type: string, format: uuid}, cluster_id: {type: string}, time_ms: {type: integer}}
    StartBackup:
      description: '`to` is the URL of the store. Without `topics` it holds the records of all topics.'
      type: object
      additionalProperties: false
      required: [to]
      properties: {to: {type: string}, topics: {type: array, items: {type: string}}, take_over: {type: boolean}}
    RestoreFrom:
      description: '`from` is the URL of the store. Without `backup` it restores the newest.'
      type: object
      additionalProperties: false
      required: [from]
      properties: {from: {type: string}, backup: {type: [string, 'null'], format: uuid}, resume: {type: boolean},
        without_tier: {type: boolean}, skip_topics: {type: array, items: {type: string}}, skip_damaged: {type: boolean},
        offset_gap: {type: integer, minimum: 0}}
    BackupJob:
      description: '`step` is null once it has ended, with either `backup` or `error`. `done` and `total` count partitions.'
      type: object
      required: [id, step, done, total, bytes, warnings, backup, error]
      properties: {id: {type: string, format: uuid}, step: {type: [string, 'null']}, done: {type: integer},
        total: {type: integer}, bytes: {type: integer}, warnings: {type: array, items: {type: string}},
        backup: {oneOf: [{$ref: '#/components/schemas/BackupInfo'}, {type: 'null'}]}, error: {type: [string, 'null']}}
    Backups:
      description: >-
        `url` is null without `mainstem.backup.url`, and `interval_ms` without a schedule. `node` runs the schedule.
        `items` are the newest 1,000 backups, newest first. `reason` explains `state` in a sentence. `good` means that
        the newest backup of all topics lacks no records and is not overdue; only `mainstem backup verify` reads it.
      type: object
      required: [state, reason, url, interval_ms, keep, node, last_job, items]
      properties:
        state: {type: string, enum: [not_configured, none, good, incomplete, overdue, failed]}
        reason: {type: string}
        url: {type: [string, 'null']}
        interval_ms: {type: [integer, 'null']}
        keep: {type: integer, description: The number of scheduled backups that are kept.}
        node: {type: integer}
        last_job: {oneOf: [{$ref: '#/components/schemas/BackupJob'}, {type: 'null'}]}
        items: {type: array, items: {$ref: '#/components/schemas/BackupInfo'}}
    BackupInfo:
      type: object
      required: [id, cluster_id, time_ms, scheduled, topics, bytes]
      properties: {id: {type: string, format: uuid}, cluster_id: {type: string}, time_ms: {type: integer},
        scheduled: {type: boolean}, topics: {type: array, items: {type: string}}, bytes: {type: integer},
        missing: {type: array, items: {$ref: '#/components/schemas/MissingRange'}}}
    MissingRange:
      description: Offsets whose records a backup lacks because they were corrupt, or that a restore has left out.
      type: object
      required: [topic, partition, first_offset, last_offset]
      properties: {topic: {type: string}, partition: {type: integer}, first_offset: {type: integer},
        last_offset: {type: integer}}
    ReadBackup:
      type: object
      additionalProperties: false
      required: [store, partition, from]
      properties: {store: {$ref: '#/components/schemas/Store'}, partition: {type: integer}, from: {type: integer}}
    BackupPage:
      description: '`entries` are in the backup format.'
      type: object
      required: [partitions, next, entries]
      properties: {partitions: {type: integer}, next: {type: [integer, 'null']},
        entries: {type: array, items: {type: object, additionalProperties: true}}}
    BeginRestore:
      type: object
      additionalProperties: false
      required: [catalog, resume, without_tier]
      properties: {catalog: {$ref: '#/components/schemas/Catalog'}, resume: {type: boolean},
        without_tier: {type: boolean}, offset_gap: {type: integer, minimum: 0}}
    RestoreBegun:
      type: object
      required: [run, warnings]
      properties: {run: {type: string}, warnings: {type: array, items: {type: string}}}
    WriteBackup:
      description: Without `chunk` it finishes the restore.
      type: object
      additionalProperties: false
      required: [run]
      properties: {run: {type: string}, chunk: {oneOf: [{$ref: '#/components/schemas/BackupChunk'}, {type: 'null'}]}}
    BackupChunk:
      description: '`records` are keys and values in base64.'
      type: object
      additionalProperties: false
      required: [store, partition, records]
      properties: {store: {$ref: '#/components/schemas/Store'}, partition: {type: integer},
        records: {type: array, items: {$ref: '#/components/schemas/Pair'}}}
