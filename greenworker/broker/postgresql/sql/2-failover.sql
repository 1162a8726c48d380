-- Revision 2: ids that no failover repeats, and publishing that declares nothing in the caller's transaction.

-- A promoted replica issues the ids of lost rows again. So clients get the row's id with the microseconds of ready_at,
-- which never changes, in front of it. A client that has claimed a message under revision 1 has only the row's id.
CREATE OR REPLACE FUNCTION greenworker.message_id(id bigint, ready_at float8) RETURNS numeric LANGUAGE sql IMMUTABLE
AS $$ SELECT (ready_at * 1e6)::bigint * 1e19 + id $$;

CREATE OR REPLACE FUNCTION greenworker.row_id(message_id numeric) RETURNS bigint LANGUAGE sql IMMUTABLE
AS $$ SELECT (message_id % 1e19)::bigint $$;

-- Like settle. After a failover, one call may have several deliveries with the same row id.
CREATE OR REPLACE FUNCTION greenworker.settle_2(kind text, session bigint, ids numeric[], attempts integer[])
RETURNS integer LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    row_ids bigint[] := ARRAY(SELECT greenworker.row_id(unnest(ids)));
    settled integer;
BEGIN
    IF kind = 'ack' THEN
        DELETE FROM greenworker.messages
        WHERE id = ANY (row_ids) AND coalesce(owner = session, true) AND EXISTS (
            SELECT FROM (SELECT unnest(array_positions(row_ids, id)) AS place) AS given
            WHERE attempts[place] = attempt AND ids[place] IN (greenworker.message_id(id, ready_at), id)
        );
    ELSE
        UPDATE greenworker.messages SET owner = NULL, attempt = attempt - (kind = 'release')::integer
        WHERE id = ANY (row_ids) AND coalesce(owner = coalesce(session, owner), false) AND EXISTS (
            SELECT FROM (SELECT unnest(array_positions(row_ids, id)) AS place) AS given
            WHERE attempts[place] = attempt AND ids[place] IN (greenworker.message_id(id, ready_at), id)
        );
    END IF;
    GET DIAGNOSTICS settled = ROW_COUNT;
    RETURN settled;
END $$;

-- Like settle_and_claim, with the ids of message_id.
CREATE OR REPLACE FUNCTION greenworker.settle_and_claim_2(call jsonb)
RETURNS TABLE (place integer, id text, attempt integer, is_text boolean, head bytea, body bytea, next_in float8[])
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    now float8 := greenworker.unix_time();
    session bigint := call->>'session';
    room integer := call->>'limit';
    bytes bigint := call->>'bytes';
    waits float8[] := '{}';
    late integer := 0;
    settlement record;
    queue_name text;
    wanted integer;
    locked integer;
    due_in float8;
    taken tid[];
    taken_bytes bigint;
BEGIN
    -- The lock keeps the session from ending, or from being resumed, until the claims are committed.
    PERFORM FROM greenworker.sessions s WHERE s.id = session AND epoch = (call->>'epoch')::integer FOR KEY SHARE;
    IF NOT FOUND THEN
        waits := NULL;
    END IF;
    FOR settlement IN
        SELECT * FROM jsonb_to_recordset(call->'settlements') AS (kind text, ids numeric[], attempts integer[])
    LOOP
        locked := greenworker.settle_2(settlement.kind, session, settlement.ids, settlement.attempts);
        IF settlement.kind = 'ack' THEN
            late := cardinality(settlement.ids) - locked;
        END IF;
    END LOOP;
    FOR i IN 0 .. jsonb_array_length(call->'queues') - 1 LOOP
        EXIT WHEN waits IS NULL;
        IF room <= 0 OR bytes <= 0 THEN
            waits := waits || 0::float8;
            CONTINUE;
        END IF;
        queue_name := call->'queues'->i->>0;
        wanted := least(room, (call->'queues'->i->>1)::integer);
        due_in := greenworker.due_in(queue_name);
        IF due_in = 0 THEN
            UPDATE greenworker.messages SET visible_at = NULL WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM greenworker.messages WHERE queue = queue_name AND visible_at <= now
                ORDER BY visible_at LIMIT greatest(wanted, 200) FOR UPDATE SKIP LOCKED
            ));
            due_in := greenworker.due_in(queue_name);
        END IF;
        -- Two statements, so that no plan can update more rows than the limit.
        SELECT count(*), array_agg(ctid) FILTER (WHERE before < bytes), sum(size) FILTER (WHERE before < bytes)
        INTO locked, taken, taken_bytes
        FROM (
            SELECT ctid, size, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS before FROM (
                SELECT ctid, octet_length(m.body) AS size FROM greenworker.messages m
                WHERE queue = queue_name AND owner IS NULL AND visible_at IS NULL AND coalesce(expires_at > now, true)
                ORDER BY rank, m.id LIMIT wanted FOR UPDATE SKIP LOCKED
            ) AS first
        ) AS sized;
        IF locked > 0 AND call ? 'no_ack' THEN
            RETURN QUERY WITH claimed AS (DELETE FROM greenworker.messages m WHERE ctid = ANY (taken) RETURNING m.*)
            SELECT i, greenworker.message_id(c.id, ready_at)::text, c.attempt + 1, c.is_text, c.head, c.body,
                NULL::float8[]
            FROM claimed c ORDER BY rank, c.id;
        ELSIF locked > 0 THEN
            RETURN QUERY WITH claimed AS (
                UPDATE greenworker.messages m SET owner = session, attempt = m.attempt + 1 WHERE ctid = ANY (taken)
                RETURNING m.*
            )
            SELECT i, greenworker.message_id(c.id, ready_at)::text, c.attempt, c.is_text, c.head, c.body, NULL::float8[]
            FROM claimed c ORDER BY rank, c.id;
        END IF;
        room := room - coalesce(cardinality(taken), 0);
        bytes := bytes - coalesce(taken_bytes, 0);
        IF locked = wanted OR cardinality(taken) < locked THEN
            due_in := 0;
            IF call ? 'is_strict' THEN
                room := 0;
            END IF;
        END IF;
        waits := waits || due_in;
    END LOOP;
    RETURN QUERY SELECT NULL::integer, NULL::text, late, NULL::boolean, NULL::bytea, NULL::bytea, waits;
END $$;

-- Like route, in a caller's transaction, where a declaration would block everybody else until the commit. Returns NULL
-- if the destination may need one, or has been declared after the transaction's snapshot.
CREATE OR REPLACE FUNCTION greenworker.find_route(destination jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
BEGIN
    PERFORM FROM greenworker.queues WHERE name = destination->'queue'->>'name';
    IF NOT FOUND AND destination ? 'queue' THEN
        RETURN NULL;
    END IF;
    RETURN nullif(greenworker.route(destination - 'queue' - 'exchange_type'), '[]');
END $$;

-- Like publish, with the ids of message_id. With batch.is_joined, reached and unroutable may both be NULL. The sender
-- then calls route on its own connection, and gives each destination its targets.
CREATE OR REPLACE FUNCTION greenworker.publish_2(
    batch jsonb, contents bytea, OUT reached integer[], OUT queues text[], OUT unroutable integer
) LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan AS $$
DECLARE
    now float8 := greenworker.unix_time();
    receipt bigint := batch->>'receipt';
    routes jsonb[];
    targets jsonb;
    message record;
    start integer := 1;
BEGIN
    queues := '{}';
    IF batch ? 'is_repeated' THEN
        SELECT r.reached INTO reached FROM greenworker.receipts r WHERE id = receipt;
        IF FOUND THEN
            RETURN;
        END IF;
    END IF;
    FOR i IN 0 .. jsonb_array_length(batch->'destinations') - 1 LOOP
        IF batch ? 'is_joined' THEN
            targets := coalesce(batch->'destinations'->i->'targets', greenworker.find_route(batch->'destinations'->i));
        ELSE
            targets := greenworker.route(batch->'destinations'->i);
        END IF;
        IF targets IS NULL THEN
            RETURN;
        END IF;
        IF targets = '[]' AND (batch->'destinations'->i->>'mandatory')::boolean THEN
            unroutable := i;
            queues := ARRAY(SELECT name FROM greenworker.queues ORDER BY name LIMIT 20);
            RETURN;
        END IF;
        routes[i] := targets;
        FOR j IN 0 .. jsonb_array_length(targets) - 1 LOOP
            queues := queues || (targets->j->>0);
        END LOOP;
    END LOOP;
    reached := '{}';
    FOR message IN SELECT * FROM jsonb_to_recordset(batch->'messages') AS (
        destination integer, head integer, body integer, is_text boolean, priority integer, delay float8, ttl float8,
        replaces numeric, attempt integer, owner bigint
    ) LOOP
        targets := routes[message.destination];
        IF message.replaces IS NOT NULL THEN
            DELETE FROM greenworker.messages
            WHERE id = greenworker.row_id(message.replaces) AND attempt = message.attempt
                AND message.replaces IN (greenworker.message_id(id, ready_at), id)
                AND coalesce(owner = message.owner, true);
            IF NOT FOUND THEN
                targets := NULL;
            END IF;
        END IF;
        FOR j IN 0 .. coalesce(jsonb_array_length(targets), 0) - 1 LOOP
            INSERT INTO greenworker.messages (queue, rank, ready_at, visible_at, expires_at, is_text, head, body)
            VALUES (
                targets->j->>0, -message.priority, now + coalesce(message.delay, 0), now + message.delay,
                now + coalesce(message.delay, 0) + least(message.ttl, (targets->j->>1)::float8), message.is_text,
                substring(contents FROM start FOR message.head),
                substring(contents FROM start + message.head FOR message.body)
            );
        END LOOP;
        reached := reached || jsonb_array_length(targets);
        start := start + message.head + message.body;
    END LOOP;
    IF receipt IS NOT NULL AND queues <> '{}' THEN  -- this fails if another attempt has got here first
        INSERT INTO greenworker.receipts VALUES (receipt, now + (batch->>'receipt_ttl')::float8, reached);
    END IF;
END $$;

-- Whoever may call the old functions may call the new ones, whatever the default privileges are.
DO $$
DECLARE
    statement text;
BEGIN
    FOR statement IN
        SELECT format(
            'GRANT EXECUTE ON FUNCTION %s TO %s', added.oid::regprocedure,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        )
        FROM pg_catalog.pg_proc AS model, aclexplode(coalesce(model.proacl, acldefault('f', model.proowner))),
            pg_catalog.pg_proc AS added
        WHERE model.oid = 'greenworker.publish(jsonb, bytea)'::regprocedure
            AND added.pronamespace = model.pronamespace AND added.proacl IS NOT NULL
            AND added.proname IN ('message_id', 'row_id', 'settle_2', 'settle_and_claim_2', 'find_route', 'publish_2')
    LOOP
        EXECUTE statement;
    END LOOP;
END $$;

-- 0.7.0 created this table without a replica identity. Nothing updates it, so that is not worth waiting for.
DO $$ BEGIN
    LOCK greenworker.version NOWAIT;
    ALTER TABLE greenworker.version REPLICA IDENTITY FULL;
EXCEPTION WHEN lock_not_available OR insufficient_privilege THEN
    RAISE NOTICE 'the replica identity of the table version is unchanged: %', SQLERRM;
END $$;
