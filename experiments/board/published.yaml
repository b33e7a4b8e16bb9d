# The lines of the table in README.md. The keys are those of `Claim` in verdicts.py.
'1':
  study: '1'
  method: FedAvg
  source: FedLab
  setting: MNIST, MLP 200-200, 10 of 100 clients, Dirichlet 0.5, 5 full-batch epochs, 200 rounds
  published: 93.14
2a:
  study: '2'
  method: QSGD 4 bits
  source: FedLab
  setting: as 1, models quantised to 4 bits
  published: 93.03
  against: '1'
2b:
  study: '2'
  method: QSGD 8 bits
  source: FedLab
  setting: as 1, models quantised to 8 bits
  published: 93.27
  against: '1'
2c:
  study: '2'
  method: QSGD 16 bits
  source: FedLab
  setting: as 1, models quantised to 16 bits
  published: 93.11
  against: '1'
2d:
  study: '2'
  method: top 5 %
  source: FedLab
  setting: as 1, top 5 % of each model
  published: 11.35
  against: '1'
  explanation: Both are at chance, as for a model that always gives the same digit; the digits' shares of the
    test images differ.
2e:
  study: '2'
  method: top 10 %
  source: FedLab
  setting: as 1, top 10 % of each model
  published: 61.25
  against: '1'
  explanation: Training only starts late and is still rising in round 200, so small differences grow. The cause
    of the gap is not known.
2f:
  study: '2'
  method: top 20 %
  source: FedLab
  setting: as 1, top 20 % of each model
  published: 89.96
  against: '1'
3a:
  study: '3'
  method: FedAvg
  source: Ji
  setting: MNIST, MLP 200 with dropout, 10 of 100 clients, IID, 5 epochs in batches of 10, 10 rounds
  published: 94.57
  measure: 10
  against: 3b
3b:
  study: '3'
  method: FedAvg
  source: Ji
  setting: as 3a, 50 rounds
  published: 97.21
  against: 3a
4a:
  study: '4'
  method: FedAvg
  source: Ji
  setting: as 3a, two shards per client
  published: 70.44
  measure: 10
  against: 3a
  explanation: With two classes per client, the accuracy depends on the clients of the last round. The source
    gives one number.
4b:
  study: '4'
  method: FedAvg
  source: Ji
  setting: as 4a, 50 rounds
  published: 93.03
  against: 3b
  explanation: 'Weak agreement, within a wide interval: our seeds end between 87 and 92, all below the source.'
5a:
  study: '5'
  method: 1 epoch
  source: McMahan, quoted by FedLab
  setting: rounds to 97 % on MNIST, MLP 200-200, 10 of 100 clients, IID, 1 epoch in batches of 10
  published: 87
  measure: rounds
  unverified: second-hand, no rate given
  against: 6b
  explanation: The paper's rate and initial weights are not known; ours has the rate 0.3.
5b:
  study: '5'
  method: 5 epochs
  source: FedLab
  setting: as 5a, 5 epochs at the rate 0.05
  published: 43
  measure: rounds
6a:
  study: 6-shards
  method: 1 epoch
  source: McMahan, quoted by FedLab
  setting: as 5a, two shards per client
  published: 664
  measure: rounds
  unverified: as 5a
  against: 5a
  explanation: As 5a.
6b:
  study: 6-full-iid
  method: 1 epoch
  source: McMahan, quoted by FedLab
  setting: as 5a, full batches
  published: 1474
  measure: rounds
  unverified: as 5a
  against: 5a
  explanation: As 5a.
6c:
  study: 6-full-shards
  method: 1 epoch
  source: McMahan, quoted by FedLab
  setting: as 6a, full batches
  published: 1796
  measure: rounds
  unverified: as 5a
  against: 6a
  explanation: As 5a. Unlike in the source, it is as fast as 6b.
7a:
  study: '7'
  method: FedAvg
  source: FedBench
  setting: FedAvg on Adult, MLP 32-16-8, 10 clients, IID, 10 epochs, 50 rounds
  published: 84.24
  spread: 0.39
  against: 8a
  explanation: Another split and other features. The accuracy falls after the first rounds, so the number of epochs,
    which is assumed, matters.
7b:
  study: '7'
  method: FedProx
  source: FedBench
  setting: as 7a, FedProx
  published: 84.1
  spread: 0.16
  against: 7a
  explanation: As 7a. Our difference is about that of 7a; the source's ± is smaller.
7c:
  study: '7'
  method: FedNova
  source: FedBench
  setting: as 7a, FedNova
  published: 83.97
  spread: 0.06
  against: 7a
  explanation: As 7b. With clients of equal size FedNova is FedAvg, so the source's numbers for the two can only
    differ by chance.
8a:
  study: '8'
  method: FedAvg
  source: FedBench
  setting: as 7a, Dirichlet 0.5
  published: 81.73
  spread: 2.62
  against: 7a
8b:
  study: '8'
  method: FedProx
  source: FedBench
  setting: as 8a, FedProx
  published: 83.48
  spread: 2.17
  against: 8a
8c:
  study: '8'
  method: FedNova
  source: FedBench
  setting: as 8a, FedNova
  published: 69.07
  spread: 2.05
  against: 8a
  explanation: 'FedNova is unstable in both. Here the partition decides: our seeds end between 24 and 83, and
    the source has one partition.'
10a:
  study: '10'
  method: FedAvg
  source: Flower, niid_bench
  setting: FedAvg on Fashion-MNIST, LeNet, 10 clients, Dirichlet 0.5, 10 epochs, best of 50 rounds
  published: 88.09
  spread: 0.29
  measure: best
10b:
  study: '10'
  method: SCAFFOLD
  source: Flower, niid_bench
  setting: as 10a, SCAFFOLD
  published: 88.44
  spread: 0.25
  measure: best
  against: 10a
  explanation: Ours is 0.58 higher, with one seed and so the smallest margin. Momentum enters the correction differently,
    see below.
12a:
  study: '12'
  method: FedAvg
  source: Flower, fedprox
  setting: MNIST, logistic, 10 of 1,000 clients with two classes, 90 % stragglers that FedAvg drops, mean of rounds
    81 to 100
  published: 65
  measure: late
  unverified: read off a figure
  against: 12b
  explanation: 'The curves are noisy: about one client per round answers.'
12b:
  study: '12'
  method: FedProx mu 0
  source: Flower, fedprox
  setting: as 12a, stragglers send partial work
  published: 75
  measure: late
  unverified: read off a figure
  against: 12a
  explanation: Partial work is counted in steps here, in whole epochs there.
12c:
  study: '12'
  method: FedProx mu 2
  source: Flower, fedprox
  setting: as 12b, FedProx with mu 2
  published: 85
  measure: late
  unverified: read off a figure
  against: 12b
'17':
  study: '17'
  method: FedAdam
  source: FLamby
  setting: FedAdam on TCGA-BRCA, Cox's model, 6 regions, 100 steps in batches of 8, 5 rounds; Harrell's C
  published: 84.2
  spread: 1.7
  explanation: Weak agreement, within a wide interval. Four seeds end between 83.2 and 86.5, and one at 64.7. Age is not
    scaled, so C swings by up to 38 points from round to round, and the initial weight of age decides whether round 5 is
    a good one.
18a:
  study: '18'
  method: FedAvg
  source: FedCompass
  setting: time of FedAvg to 90 % on MNIST, as a multiple of FedCompass's; CNN, 5 clients with 5 or 6 classes and
    normally distributed speeds
  published: 2.82
  measure: time
  explanation: FedAvg needs only 3 to 5 rounds, so a single round moves the ratio much. Two of its runs and one of
    FedCompass's stopped with less than 90 % on the test images.
18b:
  study: '18'
  method: FedBuff
  source: FedCompass
  setting: as 18a, FedBuff
  published: 1.57
  measure: time
  explanation: One seed misses 90 % within 800 s. Unlike in the paper, FedBuff is slower than FedAvg. We discount stale
    updates, while the authors' code amplifies them.
18c:
  study: '18'
  method: FedAsync
  source: FedCompass
  setting: as 18a, FedAsync
  published: 2.34
  measure: time
  explanation: Two seeds miss 90 % within 800 s, and FedAsync is slower than FedAvg, too.
18d:
  study: 18-code
  method: FedAvg
  source: FedCompass
  setting: 18a (FedAvg) as the authors' code runs
  published: 2.82
  measure: time
  explanation: The ratio is that of 18a, so the paper's 2.82 stays unexplained. The paper does not say how runs count that
    miss the target.
18e:
  study: 18-code
  method: FedBuff
  source: FedCompass
  setting: 18b (FedBuff) as the authors' code runs
  published: 1.57
  measure: time
  explanation: With the code's rules, all seeds reach 90 %, and the ratio of 18b is halved. The interval is wide.
18f:
  study: 18-code
  method: FedAsync
  source: FedCompass
  setting: 18c (FedAsync) as the authors' code runs
  published: 2.34
  measure: time
  explanation: Here, too, all seeds reach 90 %, and the ratio of 18c is halved. Their times differ by a factor of four.
19a:
  study: 19-steps-16
  method: FedBuff
  source: QAFeL
  setting: final optimality gap of FedBuff, logistic regression on mushrooms, 100 clients, buffer of 10, 16 local steps
  published: 1.9e-3
  measure: late
  convex: true
  unverified: read off a figure
  against: 19b
19b:
  study: 19-steps-8
  method: FedBuff
  source: QAFeL
  setting: as 19a, 8 local steps
  published: 5.3e-4
  measure: late
  convex: true
  unverified: read off a figure
  against: 19a
19c:
  study: 19-steps-4
  method: FedBuff
  source: QAFeL
  setting: as 19a, 4 local steps
  published: 1.2e-4
  measure: late
  convex: true
  unverified: read off a figure
  against: 19b
19d:
  study: 19-steps-2
  method: FedBuff
  source: QAFeL
  setting: as 19a, 2 local steps
  published: 1.5e-5
  measure: late
  convex: true
  unverified: read off a figure
  against: 19c
20a:
  study: '20'
  method: DADAO
  source: DADAO
  setting: DADAO, least squares on a star of 300 peers; their mean squared distance from the optimum after 10,000
    gradients
  published: 55
  measure: 33
  convex: true
  unverified: read off a figure
  against: 20b
20b:
  study: '20'
  method: DADAO
  source: DADAO
  setting: as 20a, after 90,000 gradients
  published: 1.4e-9
  measure: final
  convex: true
  unverified: read off a figure
  against: 20a
21a:
  study: '21'
  method: FedADMM
  source: FedADMM-InSa, a third party's run
  setting: FedADMM on MNIST, CNN, 10 of 100 clients with two shards, 10 epochs, penalty 10, the source's draws; round 20
  published: 41.5
  measure: 20
  explanation: The order of the batches and of a class's images is not the log's, and moves single rounds by several
    points. With our shards and another order of batches, the source's own program has 39.15.
21b:
  study: '21'
  method: FedADMM
  source: FedADMM-InSa, a third party's run
  setting: as 21a, round 50
  published: 61.8
  measure: 50
  explanation: As 21a, but here ours is 2.8 points above the source instead of below.
22a:
  study: '22'
  method: FedAvg
  source: FedWMSAM
  setting: FedAvg on Fashion-MNIST, MLP 200-200 (assumed), 10 of 100 clients, Dirichlet 0.6, 5 epochs,
    best of 500 rounds
  published: 86.84
  measure: best
  against: 22d
  explanation: All four of our numbers are higher, for an unknown reason. The authors' program and fedsim gave equal
    accuracies over four full-batch rounds, but that program has no Fashion-MNIST, so the model and the pixels' scaling
    are assumed. Its flips and crops lower FedAvg to 88.35, and pixels in 0 to 1 to 88.82.
22b:
  study: '22'
  method: FedSAM
  source: FedWMSAM
  setting: as 22a, FedSAM with the radius 0.01
  published: 86.83
  measure: best
  against: 22a
  explanation: As 22a. As in the source, FedSAM is level with FedAvg.
22c:
  study: 22-scaffold
  method: SCAFFOLD
  source: FedWMSAM
  setting: as 22a, SCAFFOLD with `strategy.option=change`, the source's formula
  published: 87.89
  measure: best
  against: 22a
  explanation: As 22a. Here SCAFFOLD is half a point ahead of FedAvg, and in the source one point.
    [The default formula](#row-22-scaffolds-two-formulas) is less stable here.
22d:
  study: '22'
  method: FedAvg-M
  source: FedWMSAM
  setting: as 22a, FedAvg-M, which the source calls FedCM
  published: 82.83
  measure: best
  against: 22a
  explanation: As 22a. It is 2.3 points behind FedAvg, and in the source 4.0. With 22a, this counts as one
    agreeing order.
23a:
  study: '23'
  method: FedAU
  source: FedAWE
  setting: rounds of FedAU to 30 % on CIFAR-10 (JPEG copies), CNN, 100 clients, Dirichlet 0.1, participation by class
    with a sine; evaluated every 20 rounds
  published: 20
  measure: rounds
  target: 30
  against: 23c
  explanation: After 20 rounds we have 29.2 %, and 28.6 % with a second seed. The JPEG copies may cost the missing
    point; we lack the original files to test this.
23b:
  study: 23-averages
  method: participants
  source: FedAWE
  setting: as 23a, the mean over the participants
  published: 20
  measure: rounds
  target: 30
  against: 23c
23c:
  study: 23-averages
  method: all
  source: FedAWE
  setting: as 23a, the mean over all clients
  published: 60
  measure: rounds
  target: 30
  against: 23a
23d:
  study: '23'
  method: FedAU
  source: FedAWE
  setting: as 23a, to 45 %
  published: 100
  measure: rounds
  target: 45
  explanation: One seed's curve is noisy. A second seed reaches 45 % after 100 rounds, as published.
